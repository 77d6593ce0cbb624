package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// next waits up to 8 s for a response.
func next(wc clientv3.WatchChan) clientv3.WatchResponse {
	select {
	case r, open := <-wc:
		if !open {
			fatal("the watch channel is closed")
		}
		return r
	case <-time.After(8 * time.Second):
		fatal("no watch response within 8 s")
	}
	panic("")
}

func quiet(wc clientv3.WatchChan, d time.Duration) {
	select {
	case r, open := <-wc:
		fatal("unexpected watch response (open %v): %+v", open, r)
	case <-time.After(d):
	}
}

// events formats the next n events as "PUT a=1" or "DELETE a". It also checks their revisions.
func (t *T) events(wc clientv3.WatchChan, n int) string {
	var s []string
	var last int64
	for len(s) < n {
		r := next(wc)
		ok(r.Err())
		for i, e := range r.Events {
			yes("revisions never decrease", e.Kv.ModRevision >= last)
			yes("a revision is never split over responses", i > 0 || e.Kv.ModRevision > last)
			last = e.Kv.ModRevision
			yes("header revision covers its events", r.Header.Revision >= last)
			w := e.Type.String() + " " + strings.TrimPrefix(string(e.Kv.Key), t.p)
			if e.Type == clientv3.EventTypePut {
				w += "=" + string(e.Kv.Value)
			}
			s = append(s, w)
		}
	}
	return strings.Join(s, ", ")
}

type rawWatch struct{ pb.Watch_WatchClient }

func (t *T) rawWatch(ctx context.Context) rawWatch {
	return rawWatch{must(pb.NewWatchClient(t.raw()).Watch(ctx))}
}

func (w rawWatch) create(r *pb.WatchCreateRequest) {
	ok(w.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}}))
}

func (w rawWatch) recv() *pb.WatchResponse {
	type got struct {
		r   *pb.WatchResponse
		err error
	}
	ch := make(chan got, 1)
	go func() { r, err := w.Recv(); ch <- got{r, err} }()
	select {
	case g := <-ch:
		ok(g.err)
		return g.r
	case <-time.After(8 * time.Second):
		fatal("no message on the watch stream within 8 s")
	}
	panic("")
}

func watchChecks() {
	add("watch/put-and-delete", func(t *T) {
		wc := t.c.Watch(t.ctx, t.k("a"), clientv3.WithCreatedNotify())
		yes("created comes first", next(wc).Created)
		r1 := t.put("a", "1")
		t.put("a", "2")
		t.put("other", "x")
		d := must(t.c.Delete(t.ctx, t.k("a")))
		e := next(wc)
		eq("revision", e.Header.Revision, r1)
		yes("is a create", e.Events[0].IsCreate())
		yes("is a modify", next(wc).Events[0].IsModify())
		e = next(wc)
		eq("type", e.Events[0].Type, clientv3.EventTypeDelete)
		eq("a delete carries its revision", e.Events[0].Kv.ModRevision, d.Header.Revision)
		eq(
			"a delete has no other fields",
			e.Events[0].Kv.CreateRevision+e.Events[0].Kv.Version+int64(len(e.Events[0].Kv.Value)),
			0,
		)
		quiet(wc, 200*time.Millisecond)
	})
	add("watch/range-prefix-from-key", func(t *T) {
		pre := t.c.Watch(t.ctx, t.p, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		rng := t.c.Watch(
			t.ctx,
			t.k("b"),
			clientv3.WithRange(t.k("d")),
			clientv3.WithCreatedNotify(),
		)
		from := t.c.Watch(t.ctx, t.k("c"), clientv3.WithFromKey(), clientv3.WithCreatedNotify())
		for _, wc := range []clientv3.WatchChan{pre, rng, from} {
			yes("created", next(wc).Created)
		}
		for _, k := range []string{"a", "b", "c", "d"} {
			t.put(k, "1")
		}
		eq("prefix", t.events(pre, 4), "PUT a=1, PUT b=1, PUT c=1, PUT d=1")
		eq("[b,d)", t.events(rng, 2), "PUT b=1, PUT c=1")
		eq("from c", t.events(from, 2), "PUT c=1, PUT d=1")
	})
	add("watch/from-old-revision", func(t *T) {
		r := t.put("a", "1")
		t.put("a", "2")
		must(t.c.Delete(t.ctx, t.k("a")))
		t.put("a", "3")
		wc := t.c.Watch(t.ctx, t.k("a"), clientv3.WithRev(r))
		eq("history", t.events(wc, 4), "PUT a=1, PUT a=2, DELETE a, PUT a=3")
		t.put("a", "4")
		eq("live events", t.events(wc, 1), "PUT a=4")
	})
	add("watch/from-future-revision", func(t *T) {
		r := t.put("a", "1")
		wc := t.c.Watch(t.ctx, t.k("a"), clientv3.WithRev(r+3))
		t.put("a", "2")
		t.put("a", "3")
		quiet(wc, 300*time.Millisecond)
		t.put("a", "4")
		eq("events from the start revision", t.events(wc, 1), "PUT a=4")
	})
	add("watch/prev-kv", func(t *T) {
		r := t.put("a", "1")
		t.put("a", "2")
		must(t.c.Delete(t.ctx, t.k("a")))
		for _, wc := range []clientv3.WatchChan{t.c.Watch(t.ctx, t.k("a"), clientv3.WithRev(r),
			clientv3.WithPrevKV())} {
			var ev []*clientv3.Event
			for len(ev) < 3 {
				ev = append(ev, next(wc).Events...)
			}
			yes("none on create", ev[0].PrevKv == nil)
			eq("on modify", string(ev[1].PrevKv.Value), "1")
			eq("on delete", string(ev[2].PrevKv.Value), "2")
			eq("whole record", ev[2].PrevKv.Version, 2)
		}
	})
	add("watch/filters", func(t *T) {
		noput := t.c.Watch(
			t.ctx,
			t.p,
			clientv3.WithPrefix(),
			clientv3.WithFilterPut(),
			clientv3.WithCreatedNotify(),
		)
		nodel := t.c.Watch(
			t.ctx,
			t.p,
			clientv3.WithPrefix(),
			clientv3.WithFilterDelete(),
			clientv3.WithCreatedNotify(),
		)
		next(noput)
		next(nodel)
		t.put("a", "1")
		must(t.c.Delete(t.ctx, t.k("a")))
		t.put("b", "1")
		eq("without puts", t.events(noput, 1), "DELETE a")
		eq("without deletes", t.events(nodel, 2), "PUT a=1, PUT b=1")
		quiet(noput, 100*time.Millisecond)
	})
	add("watch/txn-is-not-split", func(t *T) {
		wc := t.c.Watch(t.ctx, t.p, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		next(wc)
		must(
			t.c.Txn(t.ctx).
				Then(clientv3.OpPut(t.k("b"), "1"), clientv3.OpPut(t.k("a"), "2"),
					clientv3.OpPut(t.k("c"), "3")).
				Commit(),
		)
		r := next(wc)
		eq("events in one response", len(r.Events), 3)
		eq(
			"in the order of operations",
			string(r.Events[0].Kv.Key)+string(r.Events[2].Kv.Key),
			t.k("b")+t.k("c"),
		)
	})
	add("watch/compacted", func(t *T) {
		r := t.put("a", "1")
		t.put("a", "2")
		c := t.put("a", "3")
		t.put("a", "4")
		must(t.c.Compact(t.ctx, c))
		wc := t.c.Watch(t.ctx, t.k("a"), clientv3.WithRev(r))
		x := next(wc)
		eq("compact revision", x.CompactRevision, c)
		eq("canceled", x.Canceled, true)
		is(x.Err(), rpctypes.ErrCompacted)
		_, open := <-wc
		eq("channel open afterwards", open, false)
		eq(
			"a watch from the compacted revision itself works",
			t.events(t.c.Watch(t.ctx, t.k("a"), clientv3.WithRev(c)), 2),
			"PUT a=3, PUT a=4",
		)
	})
	add("watch/from-compacted-tombstone", func(t *T) {
		t.put("a", "1")
		d := must(t.c.Delete(t.ctx, t.k("a"))).Header.Revision
		t.put("b", "1")
		must(t.c.Compact(t.ctx, d, clientv3.WithCompactPhysical()))
		eq(
			"the delete at the compacted revision is sent",
			t.events(t.c.Watch(t.ctx, t.p, clientv3.WithPrefix(), clientv3.WithRev(d)), 2),
			"DELETE a, PUT b=1",
		)
	})
	add("watch/cancel", func(t *T) {
		ctx, cancel := context.WithCancel(t.ctx)
		a := t.c.Watch(ctx, t.k("a"), clientv3.WithCreatedNotify())
		b := t.c.Watch(t.ctx, t.k("a"), clientv3.WithCreatedNotify())
		next(a)
		next(b)
		cancel()
		select {
		case r, open := <-a:
			yes("the cancelled channel closes", !open || r.Canceled)
		case <-time.After(5 * time.Second):
			fatal("the cancelled channel stays open")
		}
		t.put("a", "1")
		eq("another watch on the stream continues", t.events(b, 1), "PUT a=1")
	})
	add("watch/progress-on-request", func(t *T) {
		wc := t.c.Watch(t.ctx, t.p, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		next(wc)
		t.put("a", "1")
		r := must(t.c.Put(t.ctx, "unrelated", "1")).Header.Revision
		eq("event", t.events(wc, 1), "PUT a=1")
		for i := 0; i < 50; i++ {
			ok(t.c.RequestProgress(t.ctx))
			select {
			case x := <-wc:
				yes("is a progress notification", x.IsProgressNotify())
				yes("with the store's revision", x.Header.Revision >= r)
				return
			case <-time.After(100 * time.Millisecond):
			}
		}
		fatal("no progress notification after 50 requests")
	})
	add("watch/progress-never-overtakes-events", func(t *T) {
		wc := t.c.Watch(t.ctx, t.p, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		next(wc)
		stop := make(chan error, 1)
		go func() {
			for i := 0; i < 1000; i++ {
				if _, err := t.c.Put(t.ctx, t.k("a"), fmt.Sprint(i)); err != nil {
					stop <- err
					return
				}
				if i%5 == 0 {
					t.c.RequestProgress(t.ctx)
				}
			}
			stop <- nil
		}()
		var progress int64
		for n := 0; n < 1000; {
			r := next(wc)
			if r.IsProgressNotify() {
				progress = r.Header.Revision
			}
			for _, e := range r.Events {
				yes("no event precedes a progress notification", e.Kv.ModRevision > progress)
				n++
			}
		}
		ok(<-stop)
	})
	slow("watch/periodic-progress", 30*time.Second, func(t *T) {
		wc := t.c.Watch(t.ctx, t.k("a"), clientv3.WithProgressNotify())
		r := t.put("b", "1")
		x := next(wc)
		yes("an unrequested progress notification", x.IsProgressNotify())
		yes("revision", x.Header.Revision >= r)
	})
	add("watch/thousand-watchers", func(t *T) {
		var all []clientv3.WatchChan
		for i := 0; i < 1000; i++ {
			all = append(all, t.c.Watch(t.ctx, t.k(fmt.Sprint(i%10)), clientv3.WithCreatedNotify()))
		}
		for _, wc := range all {
			next(wc)
		}
		for i := 0; i < 10; i++ {
			t.put(fmt.Sprint(i), "x")
		}
		for i, wc := range all {
			eq("event", t.events(wc, 1), fmt.Sprintf("PUT %d=x", i%10))
		}
	})
	add("watch/no-gap-under-load", func(t *T) {
		const n = 2000
		errs := make(chan error, 4)
		first := t.put("start", "0")
		for w := 0; w < 4; w++ {
			go func() {
				for i := 0; i < n/4; i++ {
					if _, err := t.c.Put(t.ctx, t.k(fmt.Sprint(w)), fmt.Sprint(i)); err != nil {
						errs <- err
						return
					}
				}
				errs <- nil
			}()
		}
		time.Sleep(50 * time.Millisecond)
		wc := t.c.Watch(
			t.ctx,
			t.p,
			clientv3.WithPrefix(),
			clientv3.WithRev(first+1),
		) // Spans past and live events.
		last := first
		for seen := 0; seen < n; {
			for _, e := range next(wc).Events {
				eq("next revision", e.Kv.ModRevision, last+1)
				last++
				seen++
			}
		}
		for w := 0; w < 4; w++ {
			ok(<-errs)
		}
	})
	add("watch/fragments", func(t *T) {
		ctx, cancel := context.WithCancel(t.ctx)
		defer cancel()
		first := t.put("0", strings.Repeat("x", 500*1024))
		for i := 1; i < 10; i++ {
			t.put(fmt.Sprint(i), strings.Repeat("x", 500*1024))
		}
		w := t.rawWatch(ctx)
		end := []byte(clientv3.GetPrefixRangeEnd(t.p))
		w.create(
			&pb.WatchCreateRequest{
				Key:           []byte(t.p),
				RangeEnd:      end,
				StartRevision: first,
				Fragment:      true,
			},
		)
		eq("created", w.recv().Created, true)
		n, pieces := 0, 0
		for n < 10 {
			r := w.recv()
			n += len(r.Events)
			if r.Fragment {
				pieces++
				yes("a fragment is smaller than 2 MiB", len(r.Events) <= 4)
			}
		}
		yes("at least one response was marked as a fragment", pieces > 0)
		wc := t.c.Watch(
			t.ctx,
			t.p,
			clientv3.WithPrefix(),
			clientv3.WithRev(first),
			clientv3.WithFragment(),
		)
		eq("the client reassembles the fragments", len(next(wc).Events), 10)
		wc = t.c.Watch(t.ctx, t.p, clientv3.WithPrefix(), clientv3.WithRev(first))
		for n = 0; n < 10; {
			n += len(next(wc).Events)
		}
		must(t.c.Delete(t.ctx, t.p, clientv3.WithPrefix()))
	})
	add("watch/ids-and-rejections", func(t *T) {
		ctx, cancel := context.WithCancel(t.ctx)
		defer cancel()
		w := t.rawWatch(ctx)
		a, b := []byte(t.k("a")), []byte(t.k("b"))
		w.create(&pb.WatchCreateRequest{Key: a, WatchId: 7})
		r := w.recv()
		eq("client-chosen ID", r.WatchId, 7)
		w.create(&pb.WatchCreateRequest{Key: a, WatchId: 7})
		r = w.recv()
		yes(
			"same id again: created and canceled, id -1",
			r.Created && r.Canceled && r.WatchId == -1,
		)
		eq("reason", r.CancelReason, "mvcc: duplicate watch ID provided on the WatchStream")
		w.create(&pb.WatchCreateRequest{Key: b, RangeEnd: a})
		r = w.recv()
		yes("empty range: created and canceled, id -1", r.Created && r.Canceled && r.WatchId == -1)
		eq("reason", r.CancelReason, "mvcc: watcher range is empty")
		ok(
			w.Send(
				&pb.WatchRequest{
					RequestUnion: &pb.WatchRequest_CancelRequest{
						CancelRequest: &pb.WatchCancelRequest{WatchId: 99},
					},
				},
			),
		)
		t.put("a", "1")
		r = w.recv()
		yes(
			"the first watcher still works",
			r.WatchId == 7 && len(r.Events) == 1 && r.Header != nil,
		)
		ok(
			w.Send(
				&pb.WatchRequest{
					RequestUnion: &pb.WatchRequest_CancelRequest{
						CancelRequest: &pb.WatchCancelRequest{WatchId: 7},
					},
				},
			),
		)
		r = w.recv()
		yes("cancel is confirmed", r.Canceled && r.WatchId == 7)
	})
	add("watch/many-streams-on-one-connection", func(t *T) {
		ctx, cancel := context.WithCancel(t.ctx)
		defer cancel()
		c := pb.NewWatchClient(t.raw())
		var all []rawWatch
		for i := 0; i < 500; i++ { // Kubernetes opens at least one stream per resource type.
			w := rawWatch{must(c.Watch(ctx))}
			w.create(&pb.WatchCreateRequest{Key: []byte(t.k("a"))})
			all = append(all, w)
		}
		for _, w := range all {
			eq("created", w.recv().Created, true)
		}
		t.put("a", "1")
		for _, w := range all {
			eq("events", len(w.recv().Events), 1)
		}
	})
	add("watch/slow-reader-blocks-no-others", func(t *T) {
		ctx, cancel := context.WithCancel(t.ctx)
		defer cancel()
		c := pb.NewWatchClient(t.raw())
		lazy, quick := rawWatch{must(c.Watch(ctx))}, rawWatch{must(c.Watch(ctx))}
		for _, w := range []rawWatch{lazy, quick} {
			w.create(&pb.WatchCreateRequest{Key: []byte(t.k("a"))})
			eq("created", w.recv().Created, true)
		}
		v := strings.Repeat("x", 100*1024)
		for i := 0; i < 100; i++ { // 10 MB of unread events.
			t.put("a", v)
			eq("the other watcher receives events", len(quick.recv().Events), 1)
		}
		n := 0
		for n < 100 {
			n += len(lazy.recv().Events)
		}
		eq("the late reader misses nothing", n, 100)
	})
	add("watch/half-closed-stream", func(t *T) {
		ctx, cancel := context.WithCancel(t.ctx)
		defer cancel()
		w := t.rawWatch(ctx)
		w.create(&pb.WatchCreateRequest{Key: []byte(t.k("a"))})
		eq("created", w.recv().Created, true)
		ok(w.CloseSend())
		time.Sleep(100 * time.Millisecond)
		t.put("a", "1")
		eq("events are still delivered", len(w.recv().Events), 1)
	})
}
