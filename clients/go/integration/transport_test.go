package integration

import (
	"bytes"
	"context"
	"fmt"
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
