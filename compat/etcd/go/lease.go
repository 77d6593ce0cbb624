package main

import (
	"context"
	"fmt"
	"io"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func leaseChecks() {
	add("lease/grant", func(t *T) {
		l := must(t.c.Grant(t.ctx, 60))
		yes("a positive id", l.ID > 0)
		eq("ttl", l.TTL, 60)
		l2 := must(t.c.Grant(t.ctx, 60))
		yes("ids differ", l.ID != l2.ID)
		ids := map[clientv3.LeaseID]bool{}
		for _, x := range must(t.c.Leases(t.ctx)).Leases {
			ids[x.ID] = true
		}
		yes("both are listed", ids[l.ID] && ids[l2.ID])
		must(t.c.Revoke(t.ctx, l.ID))
		must(t.c.Revoke(t.ctx, l2.ID))
	})
	add("lease/client-chosen-id", func(t *T) {
		lc := pb.NewLeaseClient(t.raw())
		eq("id", must(lc.LeaseGrant(t.ctx, &pb.LeaseGrantRequest{ID: 4711, TTL: 60})).ID, 4711)
		_, err := lc.LeaseGrant(t.ctx, &pb.LeaseGrantRequest{ID: 4711, TTL: 60})
		is(rpctypes.Error(err), rpctypes.ErrLeaseExist)
		must(t.c.Revoke(t.ctx, 4711))
		_, err = t.c.Grant(t.ctx, 10_000_000_000)
		is(err, rpctypes.ErrLeaseTTLTooLarge)
	})
	add("lease/time-to-live", func(t *T) {
		l := must(t.c.Grant(t.ctx, 60))
		t.put("a", "1", clientv3.WithLease(l.ID))
		t.put("b", "1", clientv3.WithLease(l.ID))
		r := must(t.c.TimeToLive(t.ctx, l.ID, clientv3.WithAttachedKeys()))
		yes("remaining time", r.TTL > 50 && r.TTL <= 60)
		eq("granted", r.GrantedTTL, 60)
		eq("keys", len(r.Keys), 2)
		eq("keys are returned only on request", len(must(t.c.TimeToLive(t.ctx, l.ID)).Keys), 0)
		must(t.c.Revoke(t.ctx, l.ID))
		eq("TTL of a missing lease", must(t.c.TimeToLive(t.ctx, l.ID)).TTL, -1)
	})
	add("lease/revoke", func(t *T) {
		l := must(t.c.Grant(t.ctx, 60))
		wc := t.c.Watch(
			t.ctx,
			t.p,
			clientv3.WithPrefix(),
			clientv3.WithFilterPut(),
			clientv3.WithCreatedNotify(),
		)
		next(wc)
		for i := 0; i < 10; i++ {
			t.put(fmt.Sprint(i), "1", clientv3.WithLease(l.ID))
		}
		before := t.put("stays", "1")
		must(t.c.Revoke(t.ctx, l.ID))
		r := next(wc)
		eq("all deletes in one response", len(r.Events), 10)
		eq("all deletes share a revision", r.Events[9].Kv.ModRevision, before+1)
		eq("remaining", t.keys(t.get("", clientv3.WithPrefix())), "stays")
		_, err := t.c.Revoke(t.ctx, l.ID)
		is(err, rpctypes.ErrLeaseNotFound)
		_, err = t.c.Put(t.ctx, t.k("a"), "1", clientv3.WithLease(l.ID))
		is(err, rpctypes.ErrLeaseNotFound)
	})
	add("lease/keys-move-between-leases", func(t *T) {
		l1, l2 := must(t.c.Grant(t.ctx, 60)), must(t.c.Grant(t.ctx, 60))
		t.put("a", "1", clientv3.WithLease(l1.ID))
		t.put("a", "2", clientv3.WithLease(l2.ID))
		t.put("b", "1", clientv3.WithLease(l1.ID))
		t.put("b", "2") // A put without a lease detaches the key.
		must(t.c.Revoke(t.ctx, l1.ID))
		eq("after the first lease", t.keys(t.get("", clientv3.WithPrefix())), "a b")
		must(t.c.Revoke(t.ctx, l2.ID))
		eq("after the second", t.keys(t.get("", clientv3.WithPrefix())), "b")
	})
	slow("lease/expiry", 30*time.Second, func(t *T) {
		l := must(t.c.Grant(t.ctx, 2))
		start := time.Now()
		for i := 0; i < 5; i++ {
			t.put(fmt.Sprint(i), "1", clientv3.WithLease(l.ID))
		}
		wc := t.c.Watch(t.ctx, t.p, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		next(wc)
		r := next(wc)
		took := time.Since(start)
		eq("all deletes are in one response", len(r.Events), 5)
		for _, e := range r.Events {
			eq("type", e.Type, clientv3.EventTypeDelete)
			eq("one revision", e.Kv.ModRevision, r.Events[0].Kv.ModRevision)
		}
		yes(
			fmt.Sprintf("expiry is not early: %v of %d s", took, l.TTL),
			took >= time.Duration(l.TTL)*time.Second-50*time.Millisecond,
		)
		yes(
			fmt.Sprintf("expiry is not late: %v of %d s", took, l.TTL),
			took < time.Duration(l.TTL+3)*time.Second,
		)
	})
	slow("lease/keep-alive", 30*time.Second, func(t *T) {
		l := must(t.c.Grant(t.ctx, 2))
		t.put("a", "1", clientv3.WithLease(l.ID))
		ch := must(t.c.KeepAlive(t.ctx, l.ID))
		end := time.After(time.Duration(2*l.TTL)*time.Second + 500*time.Millisecond)
		n := 0
	loop:
		for {
			select {
			case r, open := <-ch:
				yes("the channel stays open", open)
				eq("ttl", r.TTL, l.TTL)
				n++
			case <-end:
				break loop
			}
		}
		yes("several responses", n >= 3)
		eq("the key still exists", t.get("a").Count, 1)
		must(t.c.Revoke(t.ctx, l.ID))
		for {
			select {
			case _, open := <-ch:
				if !open {
					return
				}
			case <-time.After(8 * time.Second):
				fatal("the channel stays open after the revoke")
			}
		}
	})
	slow("lease/keep-alive-once", 30*time.Second, func(t *T) {
		l := must(t.c.Grant(t.ctx, 3))
		time.Sleep(1500 * time.Millisecond)
		eq("ttl", must(t.c.KeepAliveOnce(t.ctx, l.ID)).TTL, l.TTL)
		yes("the TTL is reset", must(t.c.TimeToLive(t.ctx, l.ID)).TTL >= l.TTL-1)
		must(t.c.Revoke(t.ctx, l.ID))
		_, err := t.c.KeepAliveOnce(t.ctx, l.ID)
		is(err, rpctypes.ErrLeaseNotFound)
	})
	add("lease/keep-alive-stream", func(t *T) {
		l := must(t.c.Grant(t.ctx, 60))
		ctx, cancel := context.WithCancel(t.ctx)
		defer cancel()
		s := must(pb.NewLeaseClient(t.raw()).LeaseKeepAlive(ctx))
		for _, id := range []int64{int64(l.ID), 12345, int64(l.ID)} {
			ok(s.Send(&pb.LeaseKeepAliveRequest{ID: id}))
		}
		ok(s.CloseSend())
		r := must(s.Recv())
		yes("known lease", r.ID == int64(l.ID) && r.TTL == 60 && r.Header != nil)
		r = must(s.Recv())
		yes("an unknown lease has TTL 0", r.ID == 12345 && r.TTL == 0)
		eq("third response", must(s.Recv()).TTL, 60)
		_, err := s.Recv()
		yes("the stream ends cleanly after a half-close", err == io.EOF)
		must(t.c.Revoke(t.ctx, l.ID))
	})
	add("lease/many", func(t *T) {
		ids := make(chan clientv3.LeaseID, 500)
		errs := make(chan error, 10)
		for w := 0; w < 10; w++ {
			go func() {
				for i := 0; i < 50; i++ {
					l, err := t.c.Grant(t.ctx, 60)
					if err == nil {
						_, err = t.c.Put(
							t.ctx,
							t.k(fmt.Sprint(w, "-", i)),
							"1",
							clientv3.WithLease(l.ID),
						)
					}
					if err != nil {
						errs <- err
						return
					}
					ids <- l.ID
				}
				errs <- nil
			}()
		}
		for w := 0; w < 10; w++ {
			ok(<-errs)
		}
		close(ids)
		eq("keys", t.get("", clientv3.WithPrefix()).Count, 500)
		for id := range ids {
			must(t.c.Revoke(t.ctx, id))
		}
		eq("keys after", t.get("", clientv3.WithPrefix()).Count, 0)
	})
}
