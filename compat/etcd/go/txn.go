package main

import (
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func (t *T) holds(cs ...clientv3.Cmp) bool {
	return must(t.c.Txn(t.ctx).If(cs...).Commit()).Succeeded
}

func txnChecks() {
	// Compare each target with a smaller, an equal and a larger value.
	ops := func(what string, cmp func(t *T, op string, by int) clientv3.Cmp) func(*T) {
		return func(t *T) {
			want := map[string][3]bool{
				"=":  {false, true, false},
				"!=": {true, false, true},
				">":  {true, false, false},
				"<":  {false, false, true},
			}
			l := must(t.c.Grant(t.ctx, 60))
			t.put("a", "x")
			t.put("b", "m", clientv3.WithLease(l.ID))
			t.put("b", "m", clientv3.WithLease(l.ID))
			for op, w := range want {
				for i, by := range []int{-1, 0, 1} {
					eq(
						fmt.Sprintf("stored %s %s given%+d", what, op, by),
						t.holds(cmp(t, op, by)),
						w[i],
					)
				}
			}
			must(t.c.Revoke(t.ctx, l.ID))
		}
	}
	add("txn/compare-value", ops("value", func(t *T, op string, by int) clientv3.Cmp {
		return clientv3.Compare(clientv3.Value(t.k("b")), op, string(rune('m'+by)))
	}))
	add("txn/compare-version", ops("version", func(t *T, op string, by int) clientv3.Cmp {
		return clientv3.Compare(clientv3.Version(t.k("b")), op, 2+by)
	}))
	add("txn/compare-create", ops("create_revision", func(t *T, op string, by int) clientv3.Cmp {
		return clientv3.Compare(
			clientv3.CreateRevision(t.k("b")),
			op,
			t.get("b").Kvs[0].CreateRevision+int64(by),
		)
	}))
	add("txn/compare-mod", ops("mod_revision", func(t *T, op string, by int) clientv3.Cmp {
		return clientv3.Compare(
			clientv3.ModRevision(t.k("b")),
			op,
			t.get("b").Kvs[0].ModRevision+int64(by),
		)
	}))
	add("txn/compare-lease", ops("lease", func(t *T, op string, by int) clientv3.Cmp {
		return clientv3.Compare(
			clientv3.LeaseValue(t.k("b")),
			op,
			t.get("b").Kvs[0].Lease+int64(by),
		)
	}))
	add("txn/compare-missing-key", func(t *T) {
		yes("version = 0", t.holds(clientv3.Compare(clientv3.Version(t.k("no")), "=", 0)))
		yes("create = 0", t.holds(clientv3.Compare(clientv3.CreateRevision(t.k("no")), "=", 0)))
		yes("mod < 1", t.holds(clientv3.Compare(clientv3.ModRevision(t.k("no")), "<", 1)))
		yes("lease = 0", t.holds(clientv3.Compare(clientv3.LeaseValue(t.k("no")), "=", 0)))
		for _, op := range []string{"=", "!=", "<", ">"} {
			yes(
				"a value compare never holds: "+op,
				!t.holds(clientv3.Compare(clientv3.Value(t.k("no")), op, "")),
			)
		}
	})
	add("txn/compare-range", func(t *T) {
		yes(
			"nothing under the prefix: create = 0",
			t.holds(clientv3.Compare(clientv3.CreateRevision(t.p), "=", 0).WithPrefix()),
		)
		t.put("a", "1")
		t.put("b", "1")
		t.put("c", "2")
		yes(
			"all below c are 1",
			t.holds(clientv3.Compare(clientv3.Value(t.k("a")), "=", "1").WithRange(t.k("c"))),
		)
		yes(
			"not all of the prefix are 1",
			!t.holds(clientv3.Compare(clientv3.Value(t.p), "=", "1").WithPrefix()),
		)
		yes(
			"all of the prefix exist",
			t.holds(clientv3.Compare(clientv3.Version(t.p), ">", 0).WithPrefix()),
		)
	})
	add("txn/create-if-absent", func(t *T) {
		try := func(v string) *clientv3.TxnResponse {
			return must(
				t.c.Txn(t.ctx).If(clientv3.Compare(clientv3.CreateRevision(t.k("a")), "=", 0)).
					Then(clientv3.OpPut(t.k("a"), v)).Else(clientv3.OpGet(t.k("a"))).Commit(),
			)
		}
		r := try("1")
		eq("first", r.Succeeded, true)
		r2 := try("2")
		eq("second", r2.Succeeded, false)
		eq("else branch reads", string(r2.Responses[0].GetResponseRange().Kvs[0].Value), "1")
		eq("a txn that writes nothing keeps the revision", r2.Header.Revision, r.Header.Revision)
	})
	add("txn/all-compares-must-hold", func(t *T) {
		t.put("a", "1")
		yes(
			"false and true",
			!t.holds(
				clientv3.Compare(clientv3.Value(t.k("a")), "=", "2"),
				clientv3.Compare(clientv3.Version(t.k("a")), "=", 1),
			),
		)
		yes("no comparisons", t.holds())
	})
	add("txn/one-revision-and-own-writes", func(t *T) {
		before := t.put("z", "0")
		r := must(
			t.c.Txn(t.ctx).
				Then(clientv3.OpPut(t.k("a"), "1"), clientv3.OpPut(t.k("b"), "2"),
					clientv3.OpGet(t.p, clientv3.WithPrefix()),
					clientv3.OpDelete(t.k("z"), clientv3.WithPrevKV()),
					clientv3.OpGet(t.k("z"))).
				Commit(),
		)
		eq("responses", len(r.Responses), 5)
		eq("revision", r.Header.Revision, before+1)
		eq("a read sees earlier puts", len(r.Responses[2].GetResponseRange().Kvs), 3)
		eq("deleted", r.Responses[3].GetResponseDeleteRange().Deleted, 1)
		eq("prev", string(r.Responses[3].GetResponseDeleteRange().PrevKvs[0].Value), "0")
		eq("a read sees an earlier delete", r.Responses[4].GetResponseRange().Count, 0)
		eq("a", t.get("a").Kvs[0].ModRevision, r.Header.Revision)
		eq("b", t.get("b").Kvs[0].ModRevision, r.Header.Revision)
		for i, x := range r.Responses {
			var h *pb.ResponseHeader
			switch y := x.Response.(type) {
			case *pb.ResponseOp_ResponsePut:
				h = y.ResponsePut.Header
			case *pb.ResponseOp_ResponseRange:
				h = y.ResponseRange.Header
			case *pb.ResponseOp_ResponseDeleteRange:
				h = y.ResponseDeleteRange.Header
			}
			yes(
				fmt.Sprintf("response %d has a header with a revision", i),
				h != nil && h.Revision > 0,
			)
		}
	})
	add("txn/nested", func(t *T) {
		t.put("a", "1")
		r := must(t.c.Txn(t.ctx).If(clientv3.Compare(clientv3.Value(t.k("a")), "=", "1")).Then(
			clientv3.OpPut(t.k("a"), "2"),
			clientv3.OpTxn([]clientv3.Cmp{clientv3.Compare(clientv3.Value(t.k("a")), "=", "1")},
				[]clientv3.Op{
					clientv3.OpPut(t.k("b"), "inner then"),
				}, []clientv3.Op{clientv3.OpPut(t.k("b"), "inner else")}),
			clientv3.OpTxn([]clientv3.Cmp{clientv3.Compare(clientv3.Version(t.k("no")), ">", 0)},
				nil,
				[]clientv3.Op{
					clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut(t.k("c"), "3"),
						clientv3.OpGet(t.k("c"))}, nil),
				}),
		).
			Commit())
		in := r.Responses[1].GetResponseTxn()
		eq("inner compares see the state before the whole txn", in.Succeeded, true)
		eq("b", string(t.get("b").Kvs[0].Value), "inner then")
		deep := r.Responses[2].GetResponseTxn()
		eq("second inner", deep.Succeeded, false)
		eq(
			"read in the third level",
			string(deep.Responses[0].GetResponseTxn().Responses[1].GetResponseRange().Kvs[0].Value),
			"3",
		)
		eq(
			"one revision on all levels",
			t.get("c").Kvs[0].ModRevision,
			t.get("a").Kvs[0].ModRevision,
		)
	})
	add("txn/duplicate-key", func(t *T) {
		_, err := t.c.Txn(t.ctx).
			Then(clientv3.OpPut(t.k("a"), "1"), clientv3.OpPut(t.k("a"), "2")).
			Commit()
		is(err, rpctypes.ErrDuplicateKey)
		_, err = t.c.Txn(t.ctx).
			Then(clientv3.OpPut(t.k("a"), "1"), clientv3.OpDelete(t.p, clientv3.WithPrefix())).
			Commit()
		is(err, rpctypes.ErrDuplicateKey)
		_, err = t.c.Txn(t.ctx).
			Then(clientv3.OpPut(t.k("a"), "1"),
				clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut(t.k("a"), "2")}, nil)).
			Commit()
		is(err, rpctypes.ErrDuplicateKey)
		must(
			t.c.Txn(t.ctx).
				Then(clientv3.OpDelete(t.k("a")), clientv3.OpDelete(t.p, clientv3.WithPrefix())).
				Commit(),
		)
		eq("nothing was written", t.get("a").Count, 0)
	})
	add("txn/operation-limit", func(t *T) {
		many := func(n int) (ops []clientv3.Op) {
			for i := 0; i < n; i++ {
				ops = append(ops, clientv3.OpPut(t.k(fmt.Sprint(i)), "x"))
			}
			return
		}
		must(t.c.Txn(t.ctx).Then(many(128)...).Commit())
		_, err := t.c.Txn(t.ctx).Then(many(129)...).Commit()
		is(err, rpctypes.ErrTooManyOps)
	})
	add("txn/all-or-nothing", func(t *T) {
		_, err := t.c.Txn(t.ctx).
			Then(clientv3.OpPut(t.k("a"), "1"),
				clientv3.OpPut(t.k("b"), "1", clientv3.WithLease(0x7777))).
			Commit()
		is(err, rpctypes.ErrLeaseNotFound)
		_, err = t.c.Txn(t.ctx).
			Then(clientv3.OpPut(t.k("a"), "1"),
				clientv3.OpPut(t.k("b"), "", clientv3.WithIgnoreValue())).
			Commit()
		is(err, rpctypes.ErrKeyNotFound)
		_, err = t.c.Txn(t.ctx).
			Then(clientv3.OpPut(t.k("a"), "1"), clientv3.OpGet(t.k("b"), clientv3.WithRev(1<<40))).
			Commit()
		is(err, rpctypes.ErrFutureRev)
		eq("nothing was written", t.get("a").Count, 0)
	})
	add("txn/compacted-read", func(t *T) {
		r := t.put("a", "1")
		must(t.c.Compact(t.ctx, t.put("a", "2")))
		_, err := t.c.Txn(t.ctx).Then(clientv3.OpGet(t.k("a"), clientv3.WithRev(r))).Commit()
		is(err, rpctypes.ErrCompacted)
	})
	add("txn/contended-counter", func(t *T) {
		t.put("n", "0")
		errs := make(chan error, 8)
		for w := 0; w < 8; w++ {
			go func() {
				for done := 0; done < 20; {
					g, err := t.c.Get(t.ctx, t.k("n"))
					if err != nil {
						errs <- err
						return
					}
					var n int
					fmt.Sscan(string(g.Kvs[0].Value), &n)
					r, err := t.c.Txn(t.ctx).
						If(clientv3.Compare(clientv3.ModRevision(t.k("n")), "=",
							g.Kvs[0].ModRevision)).
						Then(clientv3.OpPut(t.k("n"), fmt.Sprint(n+1))).
						Commit()
					if err != nil {
						errs <- err
						return
					}
					if r.Succeeded {
						done++
					}
				}
				errs <- nil
			}()
		}
		for w := 0; w < 8; w++ {
			ok(<-errs)
		}
		eq("counter", string(t.get("n").Kvs[0].Value), "160")
	})
}
