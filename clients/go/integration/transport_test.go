package integration

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	lk "lockkeeper"
)

func TestForeignResponsesAreClassified(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		status int
		reply  string
		want   error
	}{
		{404, "", lk.ErrUnsupported}, {501, "", lk.ErrUnsupported},
		{200, "{}", lk.ErrProtocol}, {200, "<html>", lk.ErrProtocol}, {307, "", lk.ErrProtocol},
		{403, "", lk.ErrDenied}, {504, "<html>", lk.ErrUnavailable},
		{503, `{"error":{"code":"LK-NO-QUORUM"}}`, lk.ErrNoQuorum},
	} {
		url := proxy(t, "", func(e *exchange) { e.status, e.reply = c.status, []byte(c.reply) })
		is(t, errOf(lk.Connect(url, lk.ConnectTimeout(time.Second))), c.want)
	}
}

func TestConcurrentCallsAreBatched(t *testing.T) {
	const workers = 100
	server, _ := start(t, longTTL)
	var requests atomic.Int64
	client := connect(t, proxy(t, server.URL, func(e *exchange) {
		requests.Add(1)
		time.Sleep(20 * time.Millisecond)
		e.forward()
	}))
	var results []<-chan error
	for i := range workers {
		call := func() error { return client.WithLock(ctx, fmt.Sprint(i), nothing) }
		results = append(results, async(call))
	}
	is(t, client.WithLock(ctx, "a//b", nothing), lk.ErrBadRequest)
	for _, result := range results {
		is(t, receive(t, result), nil)
	}
	if requests.Load() > workers {
		t.Errorf("%d locks needed %d requests", workers, requests.Load())
	}
}

func TestCallsWithShortDeadlinesStillFailOver(t *testing.T) {
	server, _ := start(t, longTTL)
	silent := proxy(t, "", func(e *exchange) { <-e.abandoned })
	client := connect(t, silent+","+address(server.URL), lk.TTL(shortTTL))
	eventually(t, func() bool {
		ctx, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
		defer cancel()
		return client.WithLock(ctx, "a", nothing) == nil
	})
}

func TestUnconfirmedOutcomeIsDeliveredInTheBackground(t *testing.T) {
	server, rival := start(t, longTTL)
	var isHealed atomic.Bool
	client := connect(t, proxy(t, server.URL, func(e *exchange) {
		if e.route != "once/end" || isHealed.Load() {
			e.forward()
		}
	}), lk.ConnectTimeout(2*time.Second))
	is(t, errOf(lk.Once(ctx, client, "a", returns(1, nil))), lk.ErrUnknownOutcome)
	isHealed.Store(true)
	equal(t, once(t, rival, "a", 2), 1)
}

func TestJobCompletesIfAProxyRejectsItsResult(t *testing.T) {
	server, _ := start(t, longTTL)
	client := connect(t, proxy(t, server.URL, func(e *exchange) {
		if e.status = 413; !bytes.Contains(e.body, []byte(`"result"`)) {
			e.forward()
		}
	}))
	is(t, errOf(lk.Once(ctx, client, "a", returns(1, nil))), lk.ErrNoResult)
	is(t, errOf(lk.Once(ctx, client, "a", returns(1, errWork))), lk.ErrNoResult)
}

func TestOutageIsLoggedOnceAndNamedInEveryError(t *testing.T) {
	t.Parallel()
	var log bytes.Buffer
	url := proxy(t, "", func(*exchange) {})
	client := connect(t, url, lk.Logger(slog.New(slog.NewTextHandler(&log, nil))))
	for _, call := range []func(context.Context) error{
		func(ctx context.Context) error { return client.KeepRunning(ctx, "a", nothing) },
		func(ctx context.Context) error { return errOf(lk.Once(ctx, client, "a", returns(1, nil))) },
		func(ctx context.Context) error { return client.Observe(ctx, "a", nil) },
		client.Ping,
	} {
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		err := call(ctx)
		cancel()
		is(t, err, context.DeadlineExceeded)
		is(t, err, lk.ErrUnavailable)
		equal(t, strings.Contains(err.Error(), address(url)), true)
	}
	equal(t, strings.Count(log.String(), address(url)), 1)
}

func TestBusyLockIsNoOutage(t *testing.T) {
	_, client := start(t, longTTL)
	lock(t, client, "a")
	ctx, cancel := context.WithCancel(ctx)
	equal(t, client.WithLock(ctx, "a", nothing, lk.OnWait(func(int) { cancel() })), context.Canceled)
}

func TestConcurrentReplaysOfALargeResultOpenNoHandle(t *testing.T) {
	server, rival := start(t, longTTL)
	work, results := returns(strings.Repeat("x", 30_000), nil), []<-chan error{}
	must(lk.Once(ctx, rival, "a", work))
	client := connect(t, proxy(t, server.URL, func(e *exchange) {
		if e.forward(); bytes.Contains(e.reply, []byte("lkh1_")) {
			t.Error("a replay opened a handle")
		}
	}))
	for range 60 {
		results = append(results, async(func() error {
			return errOf(lk.Once(ctx, client, "a", returns("", errWork)))
		}))
	}
	for _, result := range results {
		is(t, receive(t, result), nil)
	}
}
