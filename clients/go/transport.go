package lockkeeper

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync/atomic"
	"time"
)

// The bounds of an attempt's timeout, which excludes any time in a lock's queue.
const (
	minAttempt = 400 * time.Millisecond
	maxAttempt = 8 * time.Second
)

// transport repeats requests until a server gives a definite answer.
type transport struct {
	load        func() (target, error)
	baseTimeout time.Duration
	current     atomic.Pointer[server]
	cluster     clusterCheck
	// renewals belongs to the goroutine that renews leases.
	renewals *server
	// latency is the duration of a recent attempt. It raises the timeout on a slow cluster.
	latency      atomic.Int64
	hasConnected atomic.Bool
	// answeredAt is the time of the last definite response, except to renewals and long polls.
	answeredAt atomic.Pointer[time.Time]
}

type request struct {
	route string
	// body is called for each attempt.
	body func() []byte
	// wait is how long the server may keep the request in a lock's queue.
	wait time.Duration
	// limit is how long the request tolerates an outage. Zero means indefinitely.
	limit time.Duration
}

func fixed(body []byte) func() []byte { return func() []byte { return body } }

// call returns the first definite response, the last failure at the limit, or the context's error.
func (t *transport) call(ctx context.Context, req request) *response {
	limited := ctx
	if req.limit > 0 {
		var cancel context.CancelFunc
		limited, cancel = context.WithTimeout(ctx, req.limit)
		defer cancel()
	}
	last := t.retry(limited, req)
	switch {
	case last != nil && !last.failed:
		if now := time.Now(); req.wait <= firstWait {
			t.answeredAt.Store(&now)
		}
	case ctx.Err() != nil:
		return &response{failed: true, err: ctx.Err()}
	case last == nil:
		return t.current.Load().unreachable(context.DeadlineExceeded)
	}
	return last
}

func (t *transport) retry(ctx context.Context, req request) (last *response) {
	timeout := t.timeout()
	// A new client gives up early once every address has its bit in this set.
	var misconfigured uint64
	for failures := 0; ctx.Err() == nil; failures++ {
		s := t.current.Load()
		select {
		case last = <-t.start(ctx, s, req, timeout):
		case <-ctx.Done():
			return last
		}
		last.repeated = failures > 0
		if !last.failed {
			break
		}
		if last.timedOut {
			timeout = min(2*timeout, maxAttempt)
		}
		if !last.misconfigured || t.hasConnected.Load() {
			misconfigured = 0
		} else if misconfigured |= 1 << s.index; misconfigured == 1<<len(s.target.addresses)-1 {
			if errors.Is(last.err, ErrUnreachable) {
				last.err = errorf(ErrConfig, "%s", last.err.(*Error).Message)
			}
			break
		}
		sleep(ctx, t.backoff(failures/len(s.target.addresses)))
	}
	return last
}

// start begins an attempt, which outlives ctx. Otherwise, callers with short deadlines would never
// detect that the server is unresponsive.
func (t *transport) start(
	ctx context.Context, s *server, req request, timeout time.Duration,
) <-chan *response {
	a := attempt{ctx, req.route, req.body(), timeout, make(chan *response, 1)}
	if req.wait > firstWait || !a.isBatchable() {
		go func() { a.done <- t.post(s, a.route, a.body, req.wait, timeout) }()
	} else if s.queue.add(a) {
		go t.drain(s, []attempt{a})
	}
	return a.done
}

// post makes one attempt, and updates the timeout and the choice of server.
func (t *transport) post(
	s *server, route string, body []byte, wait, timeout time.Duration,
) *response {
	start := time.Now()
	r := s.post(route, body, wait+timeout)
	// A long poll that ends early says nothing about the latency.
	if latency := time.Since(start) - wait; latency > 0 && (r.timedOut || !r.failed) {
		t.latency.Store(int64(latency))
	}
	t.cluster.check(s, route, body, r)
	t.observe(s, r)
	return r
}

func (t *transport) observe(s *server, r *response) {
	if r.err == nil {
		t.hasConnected.Store(true)
	} else if errors.Is(r.err, ErrDenied) {
		// The access token may have been rotated in its file.
		fresh, err := t.load()
		r.failed = err == nil && fresh.token != s.target.token
	}
	if r.failed {
		t.failOver(s)
	}
}

// failOver moves to the next address, unless a concurrent failure has already done so.
func (t *transport) failOver(from *server) {
	defer from.pool.CloseIdleConnections()
	if t.current.Load() != from {
		return
	}
	fresh, err := t.load()
	if err != nil {
		// A file may be incomplete while it is being replaced.
		fresh = from.target
	}
	t.current.CompareAndSwap(from, newServer(t.cluster.withDetour(fresh), from.index+1))
}

func (t *transport) timeout() time.Duration {
	return max(t.baseTimeout, min(2*time.Duration(t.latency.Load()), maxAttempt/2))
}

func (t *transport) backoff(round int) time.Duration {
	limit := min(20*time.Millisecond<<min(round, 5), t.baseTimeout/4)
	return limit/2 + rand.N(limit/2)
}

func sleep(ctx context.Context, duration time.Duration) { receive(ctx.Done(), duration) }

// receive waits for a channel until the timeout.
func receive[T any](channel <-chan T, timeout time.Duration) (value T, ok bool) {
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case value = <-channel:
		return value, true
	case <-timer.C:
		return value, false
	}
}
