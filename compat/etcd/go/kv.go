package main

import (
	"bytes"
	"fmt"
	"sort"
	"strings"
	"sync"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func kvChecks() {
	add("kv/dense-revisions", func(t *T) {
		last := t.put("a", "0")
		for i := 1; i < 20; i++ {
			r := t.put("a", fmt.Sprint(i))
			eq("revision after one put", r, last+1)
			last = r
		}
	})
	add("kv/put-get", func(t *T) {
		r1 := t.put("a", "1")
		r2 := t.put("a", "2")
		g := t.get("a")
		eq("count", g.Count, 1)
		kv := g.Kvs[0]
		eq("value", string(kv.Value), "2")
		eq("create_revision", kv.CreateRevision, r1)
		eq("mod_revision", kv.ModRevision, r2)
		eq("version", kv.Version, 2)
		eq("lease", kv.Lease, 0)
		yes(
			"cluster id, member id and term are set",
			g.Header.ClusterId != 0 && g.Header.MemberId != 0 && g.Header.RaftTerm != 0,
		)
	})
	add("kv/put-prev-kv", func(t *T) {
		r := must(t.c.Put(t.ctx, t.k("a"), "1", clientv3.WithPrevKV()))
		yes("no prev_kv on the first put", r.PrevKv == nil)
		r = must(t.c.Put(t.ctx, t.k("a"), "2", clientv3.WithPrevKV()))
		eq("prev value", string(r.PrevKv.Value), "1")
	})
	add("kv/ignore-value", func(t *T) {
		t.put("a", "keep")
		l := must(t.c.Grant(t.ctx, 60))
		t.put("a", "", clientv3.WithIgnoreValue(), clientv3.WithLease(l.ID))
		kv := t.get("a").Kvs[0]
		eq("value", string(kv.Value), "keep")
		eq("lease", kv.Lease, int64(l.ID))
		must(t.c.Revoke(t.ctx, l.ID))
	})
	add("kv/ignore-value-on-missing-key", func(t *T) {
		_, err := t.c.Put(t.ctx, t.k("no"), "", clientv3.WithIgnoreValue())
		is(err, rpctypes.ErrKeyNotFound)
	})
	add("kv/ignore-lease", func(t *T) {
		l := must(t.c.Grant(t.ctx, 60))
		t.put("a", "1", clientv3.WithLease(l.ID))
		t.put("a", "2", clientv3.WithIgnoreLease())
		kv := t.get("a").Kvs[0]
		eq("value", string(kv.Value), "2")
		eq("lease", kv.Lease, int64(l.ID))
		must(t.c.Revoke(t.ctx, l.ID))
	})
	add("kv/binary-keys-and-values", func(t *T) {
		all := make([]byte, 256)
		for i := range all {
			all[i] = byte(i)
		}
		t.put(string(all), string(all))
		g := t.get(string(all))
		eq("count", g.Count, 1)
		yes("value as written", bytes.Equal(g.Kvs[0].Value, all))
		t.put("empty", "")
		eq("an empty value is stored", t.get("empty").Count, 1)
	})
	add("kv/get-missing", func(t *T) {
		r := t.put("a", "1")
		g := t.get("no")
		eq("kvs", len(g.Kvs), 0)
		eq("count", g.Count, 0)
		eq("more", g.More, false)
		yes("header revision is the store's", g.Header.Revision >= r)
	})
	add("kv/get-at-old-revision", func(t *T) {
		r1 := t.put("a", "1")
		r2 := t.put("a", "2")
		must(t.c.Delete(t.ctx, t.k("a")))
		g := t.get("a", clientv3.WithRev(r1))
		eq("old value", string(g.Kvs[0].Value), "1")
		yes("header revision is the current one", g.Header.Revision > r2)
		eq("now", t.get("a").Count, 0)
		eq("before creation", t.get("a", clientv3.WithRev(r1-1)).Count, 0)
	})
	add("kv/get-at-future-revision", func(t *T) {
		r := t.put("a", "1")
		_, err := t.c.Get(t.ctx, t.k("a"), clientv3.WithRev(r+1000))
		is(err, rpctypes.ErrFutureRev)
	})
	abc := func(t *T) {
		for _, k := range []string{"c", "a", "e", "b", "d"} {
			t.put(k, "v"+k)
		}
	}
	add("kv/prefix", func(t *T) {
		abc(t)
		eq("keys in order", t.keys(t.get("", clientv3.WithPrefix())), "a b c d e")
	})
	add("kv/range", func(t *T) {
		abc(t)
		eq("[b,d)", t.keys(t.get("b", clientv3.WithRange(t.k("d")))), "b c")
		eq("[d,b)", t.keys(t.get("d", clientv3.WithRange(t.k("b")))), "")
	})
	add("kv/from-key", func(t *T) {
		abc(t)
		g := t.get("d", clientv3.WithFromKey(), clientv3.WithLimit(2))
		eq("from d", t.keys(g), "d e")
	})
	add("kv/limit-more-count", func(t *T) {
		abc(t)
		g := t.get("", clientv3.WithPrefix(), clientv3.WithLimit(2))
		eq("keys", t.keys(g), "a b")
		eq("more", g.More, true)
		eq("count is of the whole range", g.Count, 5)
		g = t.get("", clientv3.WithPrefix(), clientv3.WithLimit(5))
		eq("more at exactly the limit", g.More, false)
	})
	add("kv/paging-at-one-revision", func(t *T) {
		for i := 0; i < 25; i++ {
			t.put(fmt.Sprintf("%02d", i), "x")
		}
		g := t.get("", clientv3.WithPrefix(), clientv3.WithLimit(10))
		rev, n, from := g.Header.Revision, len(g.Kvs), string(g.Kvs[9].Key)
		must(t.c.Delete(t.ctx, t.p, clientv3.WithPrefix()))
		for g.More {
			g = must(
				t.c.Get(
					t.ctx,
					from+"\x00",
					clientv3.WithRange(clientv3.GetPrefixRangeEnd(t.p)),
					clientv3.WithLimit(10),
					clientv3.WithRev(rev),
				),
			)
			n += len(g.Kvs)
			from = string(g.Kvs[len(g.Kvs)-1].Key)
		}
		eq("keys seen", n, 25)
	})
	add("kv/keys-only", func(t *T) {
		abc(t)
		g := t.get("", clientv3.WithPrefix(), clientv3.WithKeysOnly())
		eq("keys", len(g.Kvs), 5)
		eq("value", len(g.Kvs[0].Value), 0)
		yes("mod_revision is still there", g.Kvs[0].ModRevision > 0)
	})
	add("kv/count-only", func(t *T) {
		abc(t)
		g := t.get("", clientv3.WithPrefix(), clientv3.WithCountOnly())
		eq("count", g.Count, 5)
		eq("kvs", len(g.Kvs), 0)
		eq("more", g.More, false)
	})
	add("kv/serializable", func(t *T) {
		t.put("a", "1")
		eq("count", t.get("a", clientv3.WithSerializable()).Count, 1)
	})
	sorted := func(target clientv3.SortTarget, up, down string) func(*T) {
		return func(t *T) {
			// create order b a c; mod order a c b; versions a1 c2 b3; values c<b<a
			t.put("b", "2")
			t.put("a", "9")
			t.put("c", "0")
			t.put("c", "1")
			t.put("b", "2")
			t.put("b", "2")
			eq(
				"ascending",
				t.keys(
					t.get(
						"",
						clientv3.WithPrefix(),
						clientv3.WithSort(target, clientv3.SortAscend),
					),
				),
				up,
			)
			eq(
				"descending",
				t.keys(
					t.get(
						"",
						clientv3.WithPrefix(),
						clientv3.WithSort(target, clientv3.SortDescend),
					),
				),
				down,
			)
			eq(
				"descending, limit 1",
				t.keys(
					t.get(
						"",
						clientv3.WithPrefix(),
						clientv3.WithLimit(1),
						clientv3.WithSort(target, clientv3.SortDescend),
					),
				),
				down[:1],
			)
		}
	}
	add("kv/sort-by-key", sorted(clientv3.SortByKey, "a b c", "c b a"))
	add("kv/sort-by-create", sorted(clientv3.SortByCreateRevision, "b a c", "c a b"))
	add("kv/sort-by-mod", sorted(clientv3.SortByModRevision, "a c b", "b c a"))
	add("kv/sort-by-version", sorted(clientv3.SortByVersion, "a c b", "b c a"))
	add("kv/sort-by-value", sorted(clientv3.SortByValue, "c b a", "a b c"))
	add("kv/first-and-last", func(t *T) {
		abc(t)
		t.put("b", "again")
		for _, x := range []struct {
			what string
			opts []clientv3.OpOption
			want string
		}{{"first created", clientv3.WithFirstCreate(), "c"},
			{"last created", clientv3.WithLastCreate(), "d"},
			{"first key", clientv3.WithFirstKey(), "a"},
			{"last key", clientv3.WithLastKey(), "e"},
			{"first changed", clientv3.WithFirstRev(), "c"},
			{"last changed", clientv3.WithLastRev(), "b"}} {
			eq(x.what, t.keys(t.get("", x.opts...)), x.want)
		}
	})
	add("kv/min-max-revisions", func(t *T) {
		r1 := t.put("a", "1")
		r2 := t.put("b", "1")
		r3 := t.put("c", "1")
		r4 := t.put("a", "2")
		for _, x := range []struct {
			what string
			o    clientv3.OpOption
			want string
		}{{"min mod", clientv3.WithMinModRev(r3), "a c"},
			{"max mod", clientv3.WithMaxModRev(r3), "b c"},
			{"min create", clientv3.WithMinCreateRev(r2), "b c"},
			{"max create", clientv3.WithMaxCreateRev(r1), "a"},
			{"min mod above all", clientv3.WithMinModRev(r4 + 1), ""}} {
			g := t.get("", clientv3.WithPrefix(), x.o)
			eq(x.what, t.keys(g), x.want)
			eq(x.what+": count ignores the filter", g.Count, 3)
		}
	})
	add("kv/delete", func(t *T) {
		t.put("a", "1")
		d := must(t.c.Delete(t.ctx, t.k("a"), clientv3.WithPrevKV()))
		eq("deleted", d.Deleted, 1)
		eq("prev", string(d.PrevKvs[0].Value), "1")
		e := must(t.c.Delete(t.ctx, t.k("a")))
		eq("deleted again", e.Deleted, 0)
		eq("revision unchanged", e.Header.Revision, d.Header.Revision)
	})
	add("kv/delete-range", func(t *T) {
		abc(t)
		d := must(t.c.Delete(t.ctx, t.k("b"), clientv3.WithRange(t.k("e")), clientv3.WithPrevKV()))
		eq("deleted", d.Deleted, 3)
		eq("prev_kvs", len(d.PrevKvs), 3)
		eq("remaining", t.keys(t.get("", clientv3.WithPrefix())), "a e")
		d2 := must(t.c.Delete(t.ctx, t.p, clientv3.WithPrefix()))
		eq("one revision for all keys", d2.Header.Revision, d.Header.Revision+1)
	})
	add("kv/recreate", func(t *T) {
		t.put("a", "1")
		t.put("a", "2")
		must(t.c.Delete(t.ctx, t.k("a")))
		r := t.put("a", "3")
		kv := t.get("a").Kvs[0]
		eq("version", kv.Version, 1)
		eq("create_revision", kv.CreateRevision, r)
	})
	add("kv/whole-keyspace", func(t *T) {
		t.put("a", "1")
		n := must(t.c.Get(t.ctx, "", clientv3.WithPrefix(), clientv3.WithCountOnly())).Count
		yes("empty prefix covers all keys", n >= 1)
		eq(
			"same as from NUL",
			must(t.c.Get(t.ctx, "\x00", clientv3.WithFromKey(), clientv3.WithCountOnly())).Count,
			n,
		)
	})
	add("kv/large-value", func(t *T) {
		v := strings.Repeat("x", 1400*1024)
		t.put("a", v)
		yes("size of a 1,400 KiB value", string(t.get("a").Kvs[0].Value) == v)
		_, err := t.c.Put(t.ctx, t.k("b"), strings.Repeat("x", 1600*1024))
		is(err, rpctypes.ErrRequestTooLarge)
	})
	add("kv/large-response", func(t *T) {
		v := strings.Repeat("x", 1000*1024)
		for i := 0; i < 8; i++ {
			t.put(fmt.Sprint(i), v)
		}
		eq("8 MB in one response", len(t.get("", clientv3.WithPrefix()).Kvs), 8)
		must(t.c.Delete(t.ctx, t.p, clientv3.WithPrefix()))
	})
	add("kv/concurrent-writers", func(t *T) {
		var mu sync.Mutex
		var revs []int64
		var wg sync.WaitGroup
		errs := make(chan error, 16)
		for w := 0; w < 16; w++ {
			wg.Add(1)
			go func() {
				defer wg.Done()
				for i := 0; i < 25; i++ {
					r, err := t.c.Put(t.ctx, t.k("a"), fmt.Sprint(w, i))
					if err != nil {
						errs <- err
						return
					}
					mu.Lock()
					revs = append(revs, r.Header.Revision)
					mu.Unlock()
				}
			}()
		}
		wg.Wait()
		select {
		case err := <-errs:
			ok(err)
		default:
		}
		sort.Slice(revs, func(i, j int) bool { return revs[i] < revs[j] })
		for i := 1; i < len(revs); i++ {
			yes("each put has a distinct revision", revs[i] != revs[i-1])
		}
		eq("version", t.get("a").Kvs[0].Version, 400)
	})
	add("kv/read-your-writes-on-another-connection", func(t *T) {
		o := t.client()
		for i := 0; i < 50; i++ {
			r := t.put("a", fmt.Sprint(i))
			g := must(o.Get(t.ctx, t.k("a")))
			eq("value", string(g.Kvs[0].Value), fmt.Sprint(i))
			yes("revision not older", g.Header.Revision >= r)
		}
	})
	add("compact/reads", func(t *T) {
		r1 := t.put("a", "1")
		r2 := t.put("a", "2")
		r3 := t.put("a", "3")
		must(t.c.Compact(t.ctx, r2))
		_, err := t.c.Get(t.ctx, t.k("a"), clientv3.WithRev(r1))
		is(err, rpctypes.ErrCompacted)
		eq("at the compacted revision", string(t.get("a", clientv3.WithRev(r2)).Kvs[0].Value), "2")
		eq("afterwards", string(t.get("a", clientv3.WithRev(r3)).Kvs[0].Value), "3")
		_, err = t.c.Compact(t.ctx, r2)
		is(err, rpctypes.ErrCompacted)
		_, err = t.c.Compact(t.ctx, r3+1000)
		is(err, rpctypes.ErrFutureRev)
	})
	add("compact/physical", func(t *T) {
		for i := 0; i < 100; i++ {
			t.put("a", fmt.Sprint(i))
		}
		t.put("gone", "1")
		must(t.c.Delete(t.ctx, t.k("gone")))
		r := t.put("b", "1")
		must(t.c.Compact(t.ctx, r, clientv3.WithCompactPhysical()))
		eq("newest version stays", string(t.get("a").Kvs[0].Value), "99")
		eq("version is kept", t.get("a").Kvs[0].Version, 100)
		eq("deleted stays deleted", t.get("gone").Count, 0)
	})
}
