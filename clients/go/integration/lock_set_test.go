package integration

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	lk "lockkeeper"
	"lockkeeper/lockkeepertest"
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

func setOf(count int) (names []string) {
	for i := range count {
		names = append(names, fmt.Sprintf("%04d", i))
	}
	return names
}

func metric(server *lockkeepertest.Server, name string) int {
	response := must(http.Get("http://" + address(server.URL) + "/metrics"))
	defer response.Body.Close()
	line := regexp.MustCompile(`\nlockkeeper_` + name + ` (\d+)`)
	return must(strconv.Atoi(string(line.FindSubmatch(must(io.ReadAll(response.Body)))[1])))
}

func TestSetOfAnySizeHoldsAllItsLocksAndLeavesNoHandle(t *testing.T) {
	server, client := start(t, longTTL)
	for _, count := range []int{1, 2, 3, 600} {
		is(t, client.WithLocks(ctx, setOf(count), func(_ context.Context, all map[string]*lk.Lease) error {
			equal(t, len(all), count)
			eventually(t, func() bool { return metric(server, "holds") == count })
			return nil
		}), nil)
		eventually(t, func() bool { return metric(server, "sessions") == 0 })
	}
}

func TestSetWaitsWithOnlyItsEarlierLocksAndNoUnusedHandle(t *testing.T) {
	server, client := start(t, longTTL)
	names := setOf(6)
	for busy, name := range names {
		blocker := lock(t, client, name)
		onWait, positions := queued()
		result := async(func() error { return client.WithLocks(ctx, names, nothingInSet, onWait) })

		receive(t, positions)
		eventually(t, func() bool {
			return metric(server, "holds") == busy+1 && metric(server, "sessions") == busy+2
		})
		is(t, blocker.Release(), nil)
		is(t, receive(t, result), nil)
	}
}

func TestSetsThatDoNotWaitNeverBothFail(t *testing.T) {
	_, client := start(t, longTTL)
	for round := range 20 {
		name := func(text string) string { return fmt.Sprint(round, text) }
		try := func(own string) <-chan error {
			names := []string{name(own), name("x"), name("y"), name("z")}
			return async(func() error { return client.WithLocks(ctx, names, nothingInSet, lk.Wait(0)) })
		}
		one, other := try("a"), try("b")
		if first, second := receive(t, one), receive(t, other); first != nil && second != nil {
			t.Fatal(first, second)
		}
	}
}

func TestCallsOpenTheirHandlesWithTheirFirstRequest(t *testing.T) {
	server, _ := start(t, longTTL)
	var hasOpened atomic.Bool
	client := connect(t, proxy(t, server.URL, func(e *exchange) {
		if strings.HasSuffix(e.route, "open") || bytes.Contains(e.body, []byte(`open","body"`)) {
			hasOpened.Store(true)
		}
		e.forward()
	}), lk.TTL(longTTL))

	// The client needs one response first, from a server that has raised its feature level.
	eventually(t, func() bool {
		is(t, client.WithLock(ctx, "a", nothing), nil)
		return !hasOpened.Swap(false)
	})
	is(t, client.WithLocks(ctx, setOf(4), nothingInSet), nil)
	equal(t, once(t, client, "b", 1), 1)
	equal(t, once(t, client, "b", 2), 1)
	equal(t, hasOpened.Load(), false)
	eventually(t, func() bool { return metric(server, "sessions") == 0 })
}

func TestDelayedOpeningAcquiresNothingAfterItsCallHasEnded(t *testing.T) {
	server, _ := start(t, longTTL)
	delayed, isReleased := make(chan *exchange, 1), atomic.Bool{}
	client := connect(t, proxy(t, server.URL, func(e *exchange) {
		if bytes.Contains(e.body, []byte(`"name":"late"`)) {
			select {
			case delayed <- &exchange{route: e.route, upstream: e.upstream, body: e.body}:
			default:
			}
			<-e.abandoned
			return
		}
		e.forward()
		isReleased.Store(e.route == "release")
	}), lk.TTL(longTTL))
	is(t, client.WithLock(ctx, "a", nothing), nil)
	isReleased.Store(false)

	caller, cancel := context.WithCancel(ctx)
	result := async(func() error { return client.WithLock(caller, "late", nothing) })
	request := receive(t, delayed)
	cancel()
	is(t, receive(t, result), context.Canceled)
	eventually(t, isReleased.Load)

	request.forward()
	equal(t, request.status, http.StatusGone)
	equal(t, metric(server, "sessions"), 0)
}

func TestSetRejectsALockThatItsCallerHolds(t *testing.T) {
	_, client := start(t, longTTL)
	is(t, client.WithLock(ctx, "0002", func(ctx context.Context, _ *lk.Lease) error {
		return client.WithLocks(ctx, setOf(4), nothingInSet, lk.Shared())
	}, lk.Shared()), lk.ErrUsage)
}
