package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	epb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
)

func (t *T) lease(ttl int64) int64 {
	l := must(t.c.Grant(t.ctx, ttl))
	t.end = append(t.end, func() { t.c.Revoke(context.Background(), l.ID) })
	return int64(l.ID)
}

func serviceChecks() {
	add("lock-service/lock-and-unlock", func(t *T) {
		c := lpb.NewLockClient(t.raw())
		name := []byte(t.k("lock"))
		l1, l2 := t.lease(60), t.lease(60)
		a := must(c.Lock(t.ctx, &lpb.LockRequest{Name: name, Lease: l1}))
		eq("key is name/lease in hex", string(a.Key), fmt.Sprintf("%s/%x", name, l1))
		eq("the key exists", must(t.c.Get(t.ctx, string(a.Key))).Kvs[0].Lease, l1)
		soon("the same lease acquires the lock again", 3*time.Second, func() error {
			_, err := c.Lock(t.ctx, &lpb.LockRequest{Name: name, Lease: l1})
			return err
		})
		got := make(chan error, 1)
		go func() { _, err := c.Lock(t.ctx, &lpb.LockRequest{Name: name, Lease: l2}); got <- err }()
		select {
		case <-got:
			fatal("two holders")
		case <-time.After(300 * time.Millisecond):
		}
		must(c.Unlock(t.ctx, &lpb.UnlockRequest{Key: a.Key}))
		soon("the waiter acquires the lock", 5*time.Second, func() error { return <-got })
	})
	add("lock-service/cancelled-waiter", func(t *T) {
		c := lpb.NewLockClient(t.raw())
		name := []byte(t.k("lock"))
		must(c.Lock(t.ctx, &lpb.LockRequest{Name: name, Lease: t.lease(60)}))
		ctx, cancel := context.WithTimeout(t.ctx, 300*time.Millisecond)
		defer cancel()
		_, err := c.Lock(ctx, &lpb.LockRequest{Name: name, Lease: t.lease(60)})
		eq("code", status.Code(err), codes.DeadlineExceeded)
		soon("the waiter's key is deleted", 5*time.Second, func() error {
			for t.get("lock/", clientv3.WithPrefix()).Count != 1 {
				time.Sleep(20 * time.Millisecond)
			}
			return nil
		})
	})
	add("lock-service/leases", func(t *T) {
		c := lpb.NewLockClient(t.raw())
		_, err := c.Lock(t.ctx, &lpb.LockRequest{Name: []byte(t.k("a")), Lease: 0x5555})
		yes(
			fmt.Sprintf("an unknown lease is rejected: %v", err),
			err != nil && strings.Contains(err.Error(), "requested lease not found"),
		)
		r := must(c.Lock(t.ctx, &lpb.LockRequest{Name: []byte(t.k("b"))}))
		kv := must(t.c.Get(t.ctx, string(r.Key))).Kvs[0]
		yes("the server grants a lease if none is given", kv.Lease != 0)
		yes(
			"the default TTL is 60 s",
			must(t.c.TimeToLive(t.ctx, clientv3.LeaseID(kv.Lease))).GrantedTTL == 60,
		)
		must(t.c.Revoke(t.ctx, clientv3.LeaseID(kv.Lease)))
	})
	slow("lock-service/expired-holder", 30*time.Second, func(t *T) {
		c := lpb.NewLockClient(t.raw())
		name := []byte(t.k("lock"))
		must(c.Lock(t.ctx, &lpb.LockRequest{Name: name, Lease: t.lease(2)}))
		soon("the next waiter acquires the lock", 12*time.Second, func() error {
			_, err := c.Lock(t.ctx, &lpb.LockRequest{Name: name, Lease: t.lease(60)})
			return err
		})
	})
	add("election-service/round", func(t *T) {
		c := epb.NewElectionClient(t.raw())
		name := []byte(t.k("e"))
		_, err := c.Leader(t.ctx, &epb.LeaderRequest{Name: name})
		yes(
			fmt.Sprintf("no leader yet: %v", err),
			err != nil && strings.Contains(err.Error(), "election: no leader"),
		)
		l := t.lease(60)
		a := must(
			c.Campaign(t.ctx, &epb.CampaignRequest{Name: name, Lease: l, Value: []byte("one")}),
		).Leader
		eq("key", string(a.Key), fmt.Sprintf("%s/%x", name, l))
		ctx, cancel := context.WithCancel(t.ctx)
		defer cancel()
		o := must(c.Observe(ctx, &epb.LeaderRequest{Name: name}))
		eq("observed", string(must(o.Recv()).Kv.Value), "one")
		must(c.Proclaim(t.ctx, &epb.ProclaimRequest{Leader: a, Value: []byte("two")}))
		eq("observed", string(must(o.Recv()).Kv.Value), "two")
		eq("leader", string(must(c.Leader(t.ctx, &epb.LeaderRequest{Name: name})).Kv.Value), "two")
		got := make(chan error, 1)
		l2 := t.lease(60)
		go func() {
			_, err := c.Campaign(
				t.ctx,
				&epb.CampaignRequest{Name: name, Lease: l2, Value: []byte("three")},
			)
			got <- err
		}()
		select {
		case <-got:
			fatal("two leaders")
		case <-time.After(300 * time.Millisecond):
		}
		must(c.Resign(t.ctx, &epb.ResignRequest{Leader: a}))
		soon("the next candidate wins", 5*time.Second, func() error { return <-got })
		eq("observed", string(must(o.Recv()).Kv.Value), "three")
		_, err = c.Proclaim(t.ctx, &epb.ProclaimRequest{Leader: a, Value: []byte("x")})
		yes(
			fmt.Sprintf("the old leader cannot proclaim: %v", err),
			err != nil && strings.Contains(err.Error(), "election: not leader"),
		)
		_, err = c.Resign(t.ctx, &epb.ResignRequest{})
		yes(
			fmt.Sprintf("the error reports a missing leader: %v", err),
			err != nil && strings.Contains(err.Error(), `"leader" field must be provided`),
		)
	})
	add("health/grpc", func(t *T) {
		h := healthpb.NewHealthClient(t.raw())
		eq(
			"status",
			must(h.Check(t.ctx, &healthpb.HealthCheckRequest{})).Status,
			healthpb.HealthCheckResponse_SERVING,
		)
		_, err := h.Check(t.ctx, &healthpb.HealthCheckRequest{Service: "no.such"})
		eq("unknown service", status.Code(err), codes.NotFound)
		ctx, cancel := context.WithCancel(t.ctx)
		defer cancel()
		eq(
			"watched status",
			must(must(h.Watch(ctx, &healthpb.HealthCheckRequest{})).Recv()).Status,
			healthpb.HealthCheckResponse_SERVING,
		)
	})
	add("grpc/unknown-method", func(t *T) {
		err := t.raw().
			Invoke(t.ctx, "/etcdserverpb.KV/NoSuchThing", &healthpb.HealthCheckRequest{},
				&healthpb.HealthCheckResponse{})
		eq("code", status.Code(err), codes.Unimplemented)
	})
}
