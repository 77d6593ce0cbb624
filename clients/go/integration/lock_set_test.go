package integration

import (
	"context"
	"testing"
	"time"

	lk "lockkeeper"
)

func nothingInSet(context.Context, map[string]*lk.Lease) error { return nil }

func TestSetsInOppositeOrdersDoNotDeadlock(t *testing.T) {
	_, client := start(t, longTTL)
	var results []<-chan error
	for range 10 {
		for _, names := range [][]string{{"a", "b", "c"}, {"c", "b", "a", "c"}} {
			call := func() error { return client.WithLocks(ctx, names, nothingInSet) }
			results = append(results, async(call))
		}
	}
	for _, result := range results {
		is(t, receive(t, result), nil)
	}
	is(t, client.WithLocks(ctx, nil, nothingInSet), lk.ErrBadRequest)
	lock(t, client, "b")
	for wait, want := range map[time.Duration]error{0: lk.ErrBusy, time.Millisecond: lk.ErrTimeout} {
		is(t, client.WithLocks(ctx, []string{"a", "b"}, nothingInSet, lk.Wait(wait)), want)
		is(t, lock(t, client, "a").Release(), nil)
	}
}

func TestSetStartsAgainAfterALossUntilItsWorkHasStarted(t *testing.T) {
	server, client := start(t, shortTTL)
	blocker, runs := lock(t, client, "b"), 0
	onWait, positions := queued()
	result := async(func() error {
		work := func(ctx context.Context, leases map[string]*lk.Lease) error {
			runs++
			server.LoseLock("a")
			<-ctx.Done()
			return ctx.Err()
		}
		return client.WithLocks(ctx, []string{"b", "a"}, work, onWait)
	})
	receive(t, positions)
	server.LoseLock("a")
	receive(t, positions)
	is(t, blocker.Release(), nil)
	is(t, receive(t, result), lk.ErrLost)
	equal(t, runs, 1)
}
