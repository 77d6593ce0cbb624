//go:build full

package integration

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	lk "lockkeeper"
)

// scenario is one call with a fault at one of its requests.
type scenario struct {
	kind, fault string
	isQueued    bool
	step        int64
}

func TestFaultAtEachStepLeaksNoLockAndInterruptsNoJob(t *testing.T) {
	for _, kind := range []string{"lock", "callback", "election", "job", "redo", "resolved"} {
		t.Run(kind, func(t *testing.T) {
			server, rival := start(t, longTTL)
			for _, fault := range []string{"lost", "cancel-before", "cancel-after"} {
				for _, isQueued := range []bool{false, true} {
					s := scenario{kind, fault, isQueued, 1}
					for s.run(t, server.URL, rival) {
						s.step++
					}
					equal(t, s.step > 3, true)
				}
			}
		})
	}
}

// run returns false if the call ended before the faulty step.
func (s scenario) run(t *testing.T, url string, rival *lk.Client) bool {
	name := fmt.Sprintf("%s/%t/%d", s.fault, s.isQueued, s.step)
	t.Log(name)
	caller, cancel := context.WithCancel(ctx)
	defer cancel()
	var steps atomic.Int64
	returned, injected := make(chan struct{}), make(chan struct{})
	client := connect(t, proxy(t, url, func(e *exchange) {
		if e.route == "batch" || steps.Add(1) != s.step {
			e.forward()
			return
		}
		defer close(injected)
		s.inject(e, cancel, returned)
	}), lk.TTL(longTTL))

	unblock := s.prepare(t, rival, name)
	runs, err := s.call(caller, client, name, lk.OnWait(func(int) { go unblock() }))
	close(returned)
	unblock()
	if s.fault == "lost" || runs > 0 || err != context.Canceled {
		is(t, err, nil)
	}
	is(t, client.Close(), nil)
	if steps.Load() >= s.step {
		receive(t, injected)
	}
	s.check(t, rival, name, runs, err == nil)
	return steps.Load() >= s.step
}

func (s scenario) prepare(t *testing.T, rival *lk.Client, name string) (unblock func()) {
	if s.kind == "redo" || s.kind == "resolved" {
		is(t, errOf(lk.Once(ctx, rival, name, returns(0, errWork))), errWork)
	}
	if !s.isQueued {
		return func() {}
	}
	blocker := lock(t, rival, name)
	return sync.OnceFunc(func() { blocker.Release() })
}

func (s scenario) inject(e *exchange, cancel func(), returned <-chan struct{}) {
	if s.fault == "cancel-before" {
		defer e.forward()
	} else {
		e.forward()
		e.fail()
	}
	if s.fault != "lost" {
		// A cancelled call must return without this response, unless its work has run.
		if cancel(); e.route != "release" && e.route != "once/end" {
			<-returned
		}
	}
}

func (s scenario) call(
	ctx context.Context, client *lk.Client, name string, onWait lk.Option,
) (runs int, err error) {
	work := func(context.Context, *lk.Lease) error { runs++; return nil }
	job := func(context.Context, *lk.Lease) (int, error) { runs++; return 1, nil }
	switch s.kind {
	case "lock":
		var lease *lk.Lease
		if lease, err = client.Lock(ctx, name, onWait); err == nil {
			runs, err = 1, lease.Release()
		}
	case "callback":
		err = client.WithLock(ctx, name, work, onWait)
	case "election":
		err = client.KeepRunning(ctx, name, work, onWait)
	case "job":
		_, err = lk.Once(ctx, client, name, job, onWait)
	default:
		_, err = lk.Once(ctx, client, name, job, onWait, resolves(1, s.kind == "resolved", nil))
	}
	return runs, err
}

func (s scenario) check(t *testing.T, rival *lk.Client, name string, runs int, succeeded bool) {
	is(t, rival.WithLock(ctx, name, nothing, lk.Wait(0)), nil)
	if succeeded && s.kind != "resolved" {
		equal(t, runs, 1)
	} else {
		equal(t, runs, 0)
	}
	// Only the prepared attempt may still be unresolved.
	find := func(_ context.Context, lease *lk.Lease) (int, bool, error) {
		equal(t, succeeded, false)
		equal(t, len(lease.Interrupted()), 1)
		return 1, s.kind == "resolved", nil
	}
	switch s.kind {
	case "job":
		equal(t, once(t, rival, name, 2), 2-runs)
	case "redo":
		equal(t, once(t, rival, name, 2, lk.OnInterrupted(find)), 2-runs)
	case "resolved":
		equal(t, once(t, rival, name, 2, lk.OnInterrupted(find)), 1)
	}
}

func TestLeaseIsCancelledBeforeItsReleaseIsSent(t *testing.T) {
	server, rival := start(t, longTTL)
	var current atomic.Pointer[lk.Lease]
	var checks atomic.Int64
	client := connect(t, proxy(t, server.URL, func(e *exchange) {
		if lease := current.Load(); lease != nil && e.route != "batch" {
			checks.Add(1)
			if !errors.Is(lease.Err(), lk.ErrClosed) || lease.Context().Err() == nil {
				t.Errorf("%s was sent before %s was cancelled", e.route, lease.Name())
			}
		}
		e.forward()
	}), lk.TTL(longTTL))

	permit := lk.Permits(1, 2)
	for _, result := range []error{nil, errWork} {
		work := func(_ context.Context, l *lk.Lease) error { current.Store(l); return result }
		job := func(ctx context.Context, l *lk.Lease) (int, error) { return 1, work(ctx, l) }
		resolver := lk.OnInterrupted(func(ctx context.Context, l *lk.Lease) (int, bool, error) {
			return 1, true, work(ctx, l)
		})
		for kind, call := range map[string]func(name string) error{
			"lock":      func(name string) error { return client.WithLock(ctx, name, work) },
			"semaphore": func(name string) error { return client.WithLock(ctx, name, work, permit) },
			"election":  func(name string) error { return client.KeepRunning(ctx, name, work) },
			"run":       func(name string) error { return lock(t, client, name).Run(ctx, work) },
			"job":       func(name string) error { return errOf(lk.Once(ctx, client, name, job)) },
			"resolver": func(name string) error {
				is(t, errOf(lk.Once(ctx, rival, name, returns(0, errWork))), errWork)
				return errOf(lk.Once(ctx, client, name, job, resolver))
			},
			"release": func(name string) error {
				lease := lock(t, client, name)
				return errors.Join(work(ctx, lease), lease.Release())
			},
		} {
			is(t, call(fmt.Sprintf("%s/%t", kind, result == nil)), result)
			eventually(t, func() bool { return checks.Swap(0) > 0 })
			current.Store(nil)
		}
	}
}
