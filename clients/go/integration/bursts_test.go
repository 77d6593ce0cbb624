//go:build full

package integration

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	lk "lockkeeper"
	"lockkeeper/lockkeepertest"
)

// burst starts concurrent calls, and returns a function that checks their errors.
func burst(t *testing.T, count int, call func(name string) error) (expect func(error)) {
	results := make(chan error, count)
	for i := range count {
		go func() { results <- call(fmt.Sprint(i)) }()
	}
	return func(want error) {
		t.Helper()
		for range count {
			is(t, receive(t, results), want)
		}
	}
}

// The tests that saturate the processors do not run in parallel with others.
func TestBurstOfJobsSucceedsAndCostsNoLock(t *testing.T) {
	client := lockkeepertest.Start(t).NewClient()
	lease := lock(t, client, "held")
	burst(t, 3000, func(key string) error {
		return errOf(lk.Once(ctx, client, key, returns(1, nil), lk.Wait(0)))
	})(nil)
	is(t, lease.Release(), nil)
}

func TestWaitersAndRunningJobsDoNotBlockOtherCalls(t *testing.T) {
	const count = 500
	client := lockkeepertest.Start(t).NewClient()
	lease := lock(t, client, "held")
	var last, running atomic.Int64
	onWait := lk.OnWait(func(position int) {
		if position == count {
			last.Add(1)
		}
	})
	work := func(context.Context, *lk.Lease) (int, error) {
		running.Add(1)
		<-lease.Context().Done()
		return 1, nil
	}
	waiters := burst(t, count, func(string) error {
		return client.WithLock(ctx, "held", nothing, onWait)
	})
	jobs := burst(t, count, func(key string) error { return errOf(lk.Once(ctx, client, key, work)) })
	eventually(t, func() bool { return last.Load() > 0 && running.Load() == count })
	is(t, client.WithLock(ctx, "held", nothing, lk.Wait(3*time.Second)), lk.ErrTimeout)
	is(t, lease.Release(), nil)
	waiters(nil)
	jobs(nil)
}

func TestOutageEndsLimitedCallsThatHaveNotStarted(t *testing.T) {
	t.Parallel()
	client := connect(t, proxy(t, "", func(e *exchange) { <-e.abandoned }))
	unlimited := burst(t, 300, func(name string) error { return errOf(client.Lock(ctx, name)) })
	burst(t, 300, func(name string) error {
		return errOf(client.TryLock(ctx, name))
	})(lk.ErrUnavailable)
	is(t, client.Close(), nil)
	unlimited(lk.ErrClosed)
}
