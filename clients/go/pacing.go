package lockkeeper

import (
	"context"
	"time"
)

// Thousands of long polls would overload a server, and thus delay renewals.
const (
	// frontPositions is the part of each queue in which all waiters use long polls.
	frontPositions = 64
	// maxLongPolls bounds the long polls of the other waiters. The earliest waiters get them.
	maxLongPolls = 256
	// maxShortPolls bounds the requests with which the remaining waiters keep their positions.
	maxShortPolls = 128
)

// pacer decides how one waiter polls.
type pacer struct {
	// deferred ends when the waiter has a slot for long polls, or stops waiting.
	deferred context.Context
}

// pace returns how long the next request waits at the server, and a function to call after its
// response. A waiter without a slot for long polls waits here instead. ctx must end with the wait.
func (p *pacer) pace(ctx context.Context, position int, a *acquisition) (time.Duration, func()) {
	if position <= frontPositions {
		return a.nextWait(), func() {}
	}
	if p.deferred == nil {
		var promote context.CancelFunc
		p.deferred, promote = context.WithCancel(ctx)
		go func() {
			context.AfterFunc(ctx, a.client.longPolls.take(ctx))
			promote()
		}()
	}
	limited := p.deferred
	if !a.waitUntil.IsZero() {
		var cancel context.CancelFunc
		limited, cancel = context.WithDeadline(limited, a.waitUntil)
		defer cancel()
	}
	// This leaves 60% of the handle's TTL for a failover. Pauses that end together share a batch.
	interval := a.client.interval()
	pause := 2*interval - time.Duration(time.Now().UnixNano())%(interval/8)
	if sleep(limited, pause); limited.Err() != nil {
		return a.nextWait(), func() {}
	}
	return firstWait, a.client.shortPolls.take(limited)
}
