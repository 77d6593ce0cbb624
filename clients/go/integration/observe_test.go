package integration

import (
	"context"
	"testing"

	lk "lockkeeper"
)

func TestObserverSeesEachLeaderUntilTheClientCloses(t *testing.T) {
	server, rival := start(t, longTTL)
	client, leaders := connect(t, server.URL), make(chan *lk.Holder, 10)
	observer := async(func() error {
		return client.Observe(ctx, "a", func(leader *lk.Holder) { leaders <- leader })
	})
	equal(t, receive(t, leaders), nil)
	for _, purpose := range []string{"first", "second"} {
		lease := lock(t, rival, "a", lk.Purpose(purpose))
		leader := receive(t, leaders)
		equal(t, leader.Token == lease.Token() && leader.Purpose == purpose && leader.PID > 0, true)
		equal(t, *must(client.Leader(ctx, "a")), *leader)
		is(t, lease.Release(), nil)
		equal(t, receive(t, leaders), nil)
	}
	is(t, errOf(client.Leader(ctx, "a//b")), lk.ErrBadRequest)
	is(t, client.Ping(ctx), nil)
	is(t, client.Close(), nil)
	is(t, receive(t, observer), lk.ErrClosed)
	is(t, client.Ping(context.Background()), lk.ErrClosed)
}
