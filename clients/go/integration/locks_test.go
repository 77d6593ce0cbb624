package integration

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	lk "lockkeeper"
	"lockkeeper/internal/process"
)

func TestModesAdmitTheirHolders(t *testing.T) {
	_, client := start(t, longTTL)
	first := lock(t, client, "x")
	is(t, errOf(client.TryLock(ctx, "x")), lk.ErrBusy)
	is(t, errOf(client.Lock(ctx, "x", lk.Wait(time.Nanosecond))), lk.ErrTimeout)
	is(t, errOf(client.Lock(ctx, "x", lk.Wait(200*time.Millisecond))), lk.ErrTimeout)
	onWait, positions := queued()
	waiter := async(func() error { return client.WithLock(ctx, "x", nothing, onWait) })
	receive(t, positions)
	is(t, first.Release(), nil)
	is(t, first.Release(), nil)
	is(t, receive(t, waiter), nil)
	is(t, client.WithLock(ctx, "free", nothing, lk.Wait(time.Nanosecond)), nil)

	lock(t, client, "s", lk.Shared())
	reading := lock(t, client, "s", lk.Shared()).Context()
	is(t, client.WithLock(reading, "s", nothing, lk.Shared()), lk.ErrUsage)
	is(t, client.WithLock(reading, "s", nothing, lk.Permits(1, 3)), lk.ErrUsage)
	is(t, errOf(client.TryLock(ctx, "s")), lk.ErrBusy)
	nested := lock(t, client, "p", lk.Permits(2, 3)).Context()
	is(t, client.WithLock(nested, "p", nothing, lk.Permits(1, 3)), nil)
	is(t, client.WithLock(nested, "p", nothing), lk.ErrUsage)
	is(t, errOf(client.TryLock(ctx, "p", lk.Permits(2, 3))), lk.ErrBusy)
	lock(t, client, "p", lk.Permits(1, 3))
}

func TestInvalidCallsFail(t *testing.T) {
	server, client := start(t, longTTL)
	is(t, errOf(lk.Connect(server.URL, lk.TTL(10))), lk.ErrConfig)
	is(t, errOf(client.Lock(ctx, "a//b")), lk.ErrBadRequest)
	is(t, errOf(client.Lock(ctx, "\xff")), lk.ErrBadRequest)
	is(t, errOf(client.Lock(ctx, "a", lk.Permits(-1, 0))), lk.ErrBadRequest)
	is(t, client.KeepRunning(ctx, "", nothing), lk.ErrBadRequest)
	equal(t, client.WithLock(ctx, "a", func(ctx context.Context, lease *lk.Lease) error {
		is(t, client.WithLock(ctx, "a", nothing), lk.ErrUsage)
		is(t, client.WithLock(ctx, "b", nothing), nil)
		is(t, lease.Release(), lk.ErrUsage)
		return errWork
	}), errWork)
}

func TestBareLeaseOutlivesItsCallersContext(t *testing.T) {
	_, client := start(t, longTTL)
	wait, cancel := context.WithCancel(ctx)
	lease := must(client.Lock(wait, "a"))
	cancel()
	is(t, lease.Context().Err(), nil)
	is(t, lease.Run(ctx, nothing), nil)
	is(t, lease.Run(ctx, nothing), lk.ErrClosed)
	hasNoSecrets(t, lease, lease.Context())
}

func hasNoSecrets(t *testing.T, values ...any) {
	t.Helper()
	for _, value := range values {
		text := fmt.Sprintf("%v %+[1]v %#[1]v", value)
		if strings.Contains(text, "lkh1_") || strings.Contains(text, "lk1_") {
			t.Errorf("a secret was printed: %s", text)
		}
	}
}

func TestLossCancelsTheWork(t *testing.T) {
	server, client := start(t, shortTTL)
	err := client.WithLock(ctx, "a", func(ctx context.Context, lease *lk.Lease) error {
		server.LoseLock("a")
		receive(t, ctx.Done())
		receive(t, lease.Lost())
		is(t, context.Cause(ctx), lk.ErrLost)
		return errWork
	})
	is(t, err, lk.ErrLost)
	is(t, err, errWork)

	unnoticed := lock(t, client, "a")
	server.LoseLock("a")
	is(t, unnoticed.Release(), lk.ErrLost)
}

func revoke(t *testing.T, url string, lease *lk.Lease) {
	process.Start(t, process.Lockkeeper("--url", url, "unlock", "--yes", lease.Name(),
		"--if-token", fmt.Sprint(lease.Token())))
	receive(t, lease.Context().Done())
	is(t, context.Cause(lease.Context()), lk.ErrRevoked)
}

func TestElectionRejoinsAfterLossAndRevocation(t *testing.T) {
	server, client := start(t, shortTTL)
	terms := 0
	equal(t, client.KeepRunning(ctx, "a", func(ctx context.Context, lease *lk.Lease) error {
		switch terms++; terms {
		case 1:
			server.LoseLock("a")
		case 2:
			revoke(t, server.URL, lease)
		case 3:
			server.LoseLock("a")
			return errWork
		default:
			return errWork
		}
		receive(t, ctx.Done())
		return nil
	}), errWork)
	equal(t, terms, 4)
}

func TestCloseWaitsForCallbacksAndLeases(t *testing.T) {
	server, client := start(t, shortTTL)
	rival, bare := server.NewClient(), lock(t, client, "bare")
	var closed <-chan error
	is(t, client.WithLock(ctx, "a", func(work context.Context, lease *lk.Lease) error {
		onWait, positions := queued()
		waiter := async(func() error { return client.KeepRunning(ctx, "a", nothing, onWait) })
		equal(t, receive(t, positions), 1)
		closed = async(client.Close)
		is(t, receive(t, waiter), lk.ErrClosed)
		receive(t, work.Done())
		is(t, context.Cause(work), lk.ErrClosed)
		awaitRenewal(t, lease, time.Now().Add(shortTTL))
		is(t, errOf(rival.TryLock(ctx, "a")), lk.ErrBusy)
		return nil
	}), nil)
	is(t, bare.Err(), lk.ErrClosed)
	is(t, errOf(rival.TryLock(ctx, "bare")), lk.ErrBusy)
	is(t, bare.Release(), nil)
	is(t, receive(t, closed), nil)
	is(t, rival.WithLock(ctx, "a", nothing, lk.Wait(0)), nil)
	is(t, rival.WithLock(ctx, "bare", nothing, lk.Wait(0)), nil)
	is(t, errOf(client.Lock(ctx, "b")), lk.ErrClosed)
}

func TestCloseReportsAnUnreleasedLeaseAndLetsItExpire(t *testing.T) {
	server, rival := start(t, shortTTL)
	var log strings.Builder
	client := server.NewClient(lk.TTL(shortTTL), lk.Logger(slog.New(slog.NewTextHandler(&log, nil))))
	lease := lock(t, client, "a")
	is(t, client.Close(), lk.ErrUnknownOutcome)
	equal(t, strings.Contains(log.String(), "call Release on every lease before Close"), true)
	receive(t, lease.Lost())
	is(t, rival.WithLock(ctx, "a", nothing, lk.Wait(timeout)), nil)
	is(t, lease.Release(), lk.ErrLost)
}
