package lockkeeper

import (
	"context"
	"sync"
	"time"
)

// These limits keep a burst of calls in the client, where it has no handles that could expire and
// cannot delay renewals. Queued waiters and running work count toward neither limit.
const (
	// maxStarting bounds the calls between `open` and the first response to their acquisition.
	maxStarting = 512
	// maxFinishing bounds the `once/end` requests, which can be too large for a batch.
	maxFinishing = 256
)

// slots is a semaphore that admits goroutines in their order of arrival.
type slots chan struct{}

// take returns an idempotent function that frees the slot. If ctx ends, it may have taken none.
func (s slots) take(ctx context.Context) (free func()) {
	select {
	case s <- struct{}{}:
		return sync.OnceFunc(func() { <-s })
	case <-ctx.Done():
		return func() {}
	}
}

// admit waits until a call may start. limit is how long the call tolerates an outage.
func (c *Client) admit(ctx context.Context, limit time.Duration) (free func(), err error) {
	ctx, cancel := c.transport.untilOutage(ctx, limit)
	defer cancel()
	free = c.starting.take(ctx)
	// Finishing has priority, so the call also queues behind all unsent outcomes.
	c.finishing.take(ctx)()
	if ctx.Err() != nil {
		free()
		return nil, context.Cause(ctx)
	}
	return free, nil
}

// untilOutage returns a context for waiting behind other calls. It ends at the limit, unless that
// is zero, but not while those calls receive responses.
func (t *transport) untilOutage(
	parent context.Context, limit time.Duration,
) (context.Context, context.CancelFunc) {
	if limit == 0 {
		return parent, func() {}
	}
	ctx, cancel := context.WithCancelCause(parent)
	timer := time.AfterFunc(limit, func() {
		for ctx.Err() == nil {
			if at := t.answeredAt.Load(); at != nil && time.Since(*at) < min(limit, outageGrace) {
				sleep(ctx, min(limit, outageGrace)-time.Since(*at))
			} else {
				cancel(t.calls.Load().unreachable(context.DeadlineExceeded).err)
			}
		}
	})
	return ctx, func() {
		timer.Stop()
		cancel(nil)
	}
}
