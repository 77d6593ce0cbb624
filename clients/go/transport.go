package lockkeeper

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"sync/atomic"
	"time"
)

// The bounds of an attempt's timeout, which excludes any time in a lock's queue.
const (
	minAttempt = 400 * time.Millisecond
	maxAttempt = 8 * time.Second
)

// outageNotice is how long a request fails before the client logs that. Elections are shorter.
const outageNotice = time.Second

// transport repeats requests until a server gives a definite answer.
type transport struct {
	load        func() (target, error)
	logger      func() *slog.Logger
	baseTimeout time.Duration
	// renewals has its own connections, which other requests can neither occupy nor close.
	calls, renewals lane
	queue           batchQueue
	cluster         clusterCheck
	// latency is the duration of a recent attempt. It raises the timeout on a slow cluster.
	latency      atomic.Int64
	hasConnected atomic.Bool
	// answeredAt is the time of the last definite response, except to renewals and long polls.
	answeredAt atomic.Pointer[time.Time]
	// outage is the last failure of a call, unless a definite response has followed it.
	outage         atomic.Pointer[Error]
	isOutageLogged atomic.Bool
	// hasChosenServer is set by the first definite response.
	hasChosenServer atomic.Bool
	// handleStart is the latest start of a handle that the client may create, or nil.
	handleStart atomic.Pointer[string]
}

type request struct {
	route string
	// body is called for each attempt, with that attempt's wait.
	body func(wait time.Duration) []byte
	// wait is how long the server may keep the request in a lock's queue.
	wait time.Duration
	// limit is how long the request tolerates an outage. Zero means indefinitely.
	limit time.Duration
}

func fixed(body []byte) func(time.Duration) []byte {
	return func(time.Duration) []byte { return body }
}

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
		return last
	case ctx.Err() != nil:
		return &response{failed: true, err: ctx.Err()}
	case last == nil:
		last = t.calls.Load().unreachable(context.DeadlineExceeded)
	}
	t.logOutage(last.err)
	return last
}

// explain adds the current outage, if there is one, to the error of a context.
func (t *transport) explain(err error) error {
	outage := t.outage.Load()
	if outage == nil {
		return err
	}
	t.logOutage(outage)
	return errorf(outage.Code, "%w: %s", err, outage.Message)
}

func (t *transport) logOutage(err error) {
	if errors.Is(err, ErrUnavailable) && !t.isOutageLogged.Swap(true) {
		t.logger().Warn("lockkeeper: the cluster is unavailable", "error", err)
	}
}

func (t *transport) retry(ctx context.Context, req request) (last *response) {
	timeout, noticeAt := t.timeout(), time.Now().Add(req.wait+outageNotice)
	// A new client gives up early once every address has its bit in this set.
	var misconfigured uint64
	for failures := 0; ctx.Err() == nil; failures++ {
		select {
		case last = <-t.start(ctx, req, timeout):
		case <-ctx.Done():
			return last
		}
		s := last.from
		last.repeated = last.repeated || failures > 0
		if !last.failed {
			break
		}
		if !noticeAt.IsZero() && time.Now().After(noticeAt) {
			noticeAt = time.Time{}
			t.logOutage(last.err)
		}
		if req.wait > firstWait {
			// Only a request that returns at once can find a responsive server quickly.
			req.wait = firstWait
			continue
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
	ctx context.Context, req request, timeout time.Duration,
) <-chan *response {
	a := attempt{ctx, req.route, req.body(req.wait), req.wait, timeout, make(chan *response, 1)}
	if a.wait > firstWait || len(a.body) > maxCallBytes {
		go func() { a.done <- t.postOne(a) }()
	} else {
		t.flush(0, a)
	}
	return a.done
}

func (t *transport) postOne(a attempt) *response {
	return t.judge(&t.calls, a, t.post(&t.calls, a))
}

// judge checks the response to one call, and fails over if the call must be repeated.
func (t *transport) judge(l *lane, a attempt, r *response) *response {
	t.cluster.check(a.body, r)
	if r.err == nil {
		t.hasConnected.Store(true)
	} else if errors.Is(r.err, ErrDenied) {
		// The access token may have been rotated in its file.
		fresh, err := t.load()
		r.failed = err == nil && fresh.token != r.from.target.token
	}
	if !r.failed {
		r.from.markAnswered()
		t.learnHandleStart(r)
		t.preferNearest(r)
	} else if !r.timedOut || a.wait <= firstWait {
		t.failOver(l, r.from)
	}
	if l == &t.calls && !r.failed {
		t.outage.Store(nil)
		t.isOutageLogged.Store(false)
	} else if l == &t.calls && errors.Is(r.err, ErrUnavailable) {
		t.outage.Store(r.err.(*Error))
	}
	return r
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
