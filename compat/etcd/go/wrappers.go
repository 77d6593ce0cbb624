package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/client/v3/leasing"
	"go.etcd.io/etcd/client/v3/mirror"
	"go.etcd.io/etcd/client/v3/namespace"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"go.etcd.io/etcd/client/v3/naming/resolver"
	"go.etcd.io/etcd/client/v3/ordering"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
)

func wrapperChecks() {
	add("namespace/kv-txn-watch-lease", func(t *T) {
		kv, w, l := namespace.NewKV(
			t.c.KV,
			t.p,
		), namespace.NewWatcher(
			t.c.Watcher,
			t.p,
		), namespace.NewLease(
			t.c.Lease,
			t.p,
		)
		defer w.Close()
		wc := w.Watch(t.ctx, "", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		next(wc)
		g := must(l.Grant(t.ctx, 60))
		must(kv.Put(t.ctx, "a", "1", clientv3.WithLease(g.ID)))
		eq("stored below the prefix", t.get("a").Count, 1)
		eq(
			"key without the prefix",
			string(must(kv.Get(t.ctx, "", clientv3.WithFromKey())).Kvs[0].Key),
			"a",
		)
		eq("event without the prefix", string(next(wc).Events[0].Kv.Key), "a")
		eq(
			"lease keys without the prefix",
			string(must(l.TimeToLive(t.ctx, g.ID, clientv3.WithAttachedKeys())).Keys[0]),
			"a",
		)
		r := must(
			kv.Txn(t.ctx).
				If(clientv3.Compare(clientv3.Value("a"), "=", "1")).
				Then(clientv3.OpGet("a")).
				Commit(),
		)
		eq("txn", string(r.Responses[0].GetResponseRange().Kvs[0].Key), "a")
		must(l.Revoke(t.ctx, g.ID))
	})
	slow("leasing/cache-and-invalidate", 40*time.Second, func(t *T) {
		a, closeA, err := leasing.NewKV(t.client(), t.k("leases/"))
		ok(err)
		defer closeA()
		b, closeB, err := leasing.NewKV(t.client(), t.k("leases/"))
		ok(err)
		defer closeB()
		must(a.Put(t.ctx, t.k("a"), "1"))
		for i := 0; i < 3; i++ {
			eq("read through the lease", string(must(a.Get(t.ctx, t.k("a"))).Kvs[0].Value), "1")
		}
		must(b.Put(t.ctx, t.k("a"), "2"))
		eq("another client's write is seen", string(must(a.Get(t.ctx, t.k("a"))).Kvs[0].Value), "2")
		r := must(
			b.Txn(t.ctx).
				If(clientv3.Compare(clientv3.Value(t.k("a")), "=", "2")).
				Then(clientv3.OpPut(t.k("a"), "3")).
				Commit(),
		)
		eq("txn", r.Succeeded, true)
		eq("afterwards", string(must(a.Get(t.ctx, t.k("a"))).Kvs[0].Value), "3")
		must(b.Delete(t.ctx, t.k("a")))
		eq("after the delete", must(a.Get(t.ctx, t.k("a"))).Count, 0)
	})
	add("mirror/base-and-updates", func(t *T) {
		for i := 0; i < 1500; i += 100 { // more than one page of 1000
			var ops []clientv3.Op
			for j := i; j < i+100; j++ {
				ops = append(ops, clientv3.OpPut(t.k(fmt.Sprint(j)), "1"))
			}
			must(t.c.Txn(t.ctx).Then(ops...).Commit())
		}
		s := mirror.NewSyncer(t.c, t.p, 0)
		base, errs := s.SyncBase(t.ctx)
		n := 0
		for r := range base {
			n += len(r.Kvs)
		}
		ok(<-errs)
		eq(
			"keys copied",
			int64(n),
			t.get("", clientv3.WithPrefix(), clientv3.WithCountOnly()).Count,
		)
		wc := s.SyncUpdates(t.ctx)
		t.put("new", "1")
		eq("update", t.events(wc, 1), "PUT new=1")
	})
	add("ordering/kv", func(t *T) {
		bad := 0
		kv := ordering.NewKV(
			t.c.KV,
			func(clientv3.Op, clientv3.OpResponse, int64) error { bad++; return nil },
		)
		for i := 0; i < 20; i++ {
			t.put("a", "1")
			must(kv.Get(t.ctx, t.k("a"), clientv3.WithSerializable()))
			must(kv.Txn(t.ctx).Then(clientv3.OpGet(t.k("a"))).Commit())
		}
		eq("stale responses", bad, 0)
	})
	add("naming/endpoints-and-resolver", func(t *T) {
		m := must(endpoints.NewManager(t.c, t.k("svc")))
		wc := must(m.NewWatchChannel(t.ctx))
		addr := strings.TrimPrefix(endpoint, "http://")
		ok(m.AddEndpoint(t.ctx, t.k("svc/1"), endpoints.Endpoint{Addr: addr}))
		select {
		case u := <-wc:
			eq("update", u[0].Endpoint.Addr, addr)
		case <-time.After(8 * time.Second):
			fatal("no update")
		}
		eq("listed", len(must(m.List(t.ctx))), 1)
		conn := must(
			grpc.NewClient(
				"etcd:///"+t.k("svc"),
				grpc.WithResolvers(must(resolver.NewBuilder(t.c))),
				grpc.WithTransportCredentials(insecure.NewCredentials()),
			),
		)
		defer conn.Close()
		must(
			healthpb.NewHealthClient(conn).
				Check(t.ctx, &healthpb.HealthCheckRequest{}, grpc.WaitForReady(true)),
		)
		ok(m.DeleteEndpoint(t.ctx, t.k("svc/1")))
	})
	add("kubernetes-client/interface", func(t *T) {
		c := must(
			kubernetes.New(clientv3.Config{Endpoints: []string{endpoint}, Logger: zap.NewNop()}),
		)
		defer c.Close()
		k := c.Kubernetes
		r := must(k.OptimisticPut(t.ctx, t.k("a"), []byte("1"), 0, kubernetes.PutOptions{}))
		eq("create", r.Succeeded, true)
		again := must(
			k.OptimisticPut(
				t.ctx,
				t.k("a"),
				[]byte("2"),
				0,
				kubernetes.PutOptions{GetOnFailure: true},
			),
		)
		yes(
			"a second create returns the existing key",
			!again.Succeeded && string(again.KV.Value) == "1",
		)
		u := must(
			k.OptimisticPut(t.ctx, t.k("a"), []byte("2"), r.Revision, kubernetes.PutOptions{}),
		)
		eq("update", u.Succeeded, true)
		for _, x := range []string{"b", "c", "d"} {
			t.put(x, "1")
		}
		l := must(k.List(t.ctx, t.p, kubernetes.ListOptions{Limit: 2}))
		yes("first page", len(l.Kvs) == 2 && l.Count == 4)
		l2 := must(
			k.List(
				t.ctx,
				t.p,
				kubernetes.ListOptions{
					Revision: l.Revision,
					Continue: string(l.Kvs[1].Key) + "\x00",
				},
			),
		)
		yes("second page and its count", len(l2.Kvs) == 2 && l2.Count == 2)
		eq("count", must(k.Count(t.ctx, t.p, kubernetes.CountOptions{})), 4)
		d := must(
			k.OptimisticDelete(
				t.ctx,
				t.k("a"),
				r.Revision,
				kubernetes.DeleteOptions{GetOnFailure: true},
			),
		)
		yes(
			"delete with an old revision fails and returns the key",
			!d.Succeeded && string(d.KV.Value) == "2",
		)
		eq(
			"delete",
			must(
				k.OptimisticDelete(t.ctx, t.k("a"), u.Revision, kubernetes.DeleteOptions{}),
			).Succeeded,
			true,
		)
		eq(
			"get",
			must(
				k.Get(t.ctx, t.k("a"), kubernetes.GetOptions{Revision: u.Revision}),
			).KV.ModRevision,
			u.Revision,
		)
	})
	add("client/require-leader-and-sync", func(t *T) {
		ctx := clientv3.WithRequireLeader(t.ctx)
		must(t.c.Put(ctx, t.k("a"), "1"))
		wc := t.c.Watch(ctx, t.k("a"), clientv3.WithRev(1<<40), clientv3.WithCreatedNotify())
		next(wc)
		c := t.client()
		ok(c.Sync(t.ctx)) // Switches to the endpoints in the member list.
		must(c.Get(t.ctx, t.k("a")))
	})
	add("client/reject-old-cluster", func(t *T) {
		c, err := clientv3.New(
			clientv3.Config{
				Endpoints:        []string{endpoint},
				DialTimeout:      5 * time.Second,
				RejectOldCluster: true,
				Logger:           zap.NewNop(),
			},
		)
		ok(err)
		c.Close()
	})
	add("client/cancelled-call", func(t *T) {
		ctx, cancel := context.WithCancel(t.ctx)
		cancel()
		_, err := t.c.Get(ctx, t.k("a"))
		yes("an error", err != nil)
		_, err = t.c.Put(t.ctx, "", "1")
		is(err, rpctypes.ErrEmptyKey)
	})
}
