package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	recipe "go.etcd.io/etcd/client/v3/experimental/recipes"
)

func (t *T) session(ttl int) *concurrency.Session {
	s := must(concurrency.NewSession(t.client(), concurrency.WithTTL(ttl)))
	t.end = append(t.end, func() { s.Close() })
	return s
}

// soon fails unless f succeeds within d.
func soon(what string, d time.Duration, f func() error) {
	ch := make(chan error, 1)
	go func() { ch <- f() }()
	select {
	case err := <-ch:
		ok(err)
	case <-time.After(d):
		fatal("%s: timed out after %v", what, d)
	}
}

func concurrencyChecks() {
	slow("session/done", 30*time.Second, func(t *T) {
		s := t.session(5)
		t.put("a", "1", clientv3.WithLease(s.Lease()))
		must(t.c.Revoke(t.ctx, s.Lease()))
		soon(
			"Done after the lease was revoked",
			8*time.Second,
			func() error { <-s.Done(); return nil },
		)
		eq("key", t.get("a").Count, 0)
	})
	slow("session/close-and-orphan", 30*time.Second, func(t *T) {
		s, o := t.session(60), t.session(2)
		t.put("a", "1", clientv3.WithLease(s.Lease()))
		t.put("b", "1", clientv3.WithLease(o.Lease()))
		ok(s.Close())
		o.Orphan()
		eq(
			"closing removes its keys at once, orphaning does not",
			t.keys(t.get("", clientv3.WithPrefix())),
			"b",
		)
		soon("the orphan's key expires", 10*time.Second, func() error {
			for t.get("b").Count > 0 {
				time.Sleep(100 * time.Millisecond)
			}
			return nil
		})
	})
	slow("mutex/exclusion", 40*time.Second, func(t *T) {
		t.put("n", "0")
		errs := make(chan error, 6)
		for w := 0; w < 6; w++ {
			s := t.session(30)
			go func() {
				m := concurrency.NewMutex(s, t.k("lock"))
				for i := 0; i < 10; i++ {
					if err := m.Lock(t.ctx); err != nil {
						errs <- err
						return
					}
					g, err := t.c.Get(t.ctx, t.k("n"))
					if err != nil {
						errs <- err
						return
					}
					n, _ := strconv.Atoi(string(g.Kvs[0].Value))
					if _, err = t.c.Put(t.ctx, t.k("n"), strconv.Itoa(n+1)); err != nil {
						errs <- err
						return
					}
					if err := m.Unlock(t.ctx); err != nil {
						errs <- err
						return
					}
				}
				errs <- nil
			}()
		}
		for w := 0; w < 6; w++ {
			ok(<-errs)
		}
		eq("counter protected by the mutex", string(t.get("n").Kvs[0].Value), "60")
	})
	add("mutex/try-lock", func(t *T) {
		a, b := concurrency.NewMutex(
			t.session(30),
			t.k("lock"),
		), concurrency.NewMutex(
			t.session(30),
			t.k("lock"),
		)
		ok(a.TryLock(t.ctx))
		is(b.TryLock(t.ctx), concurrency.ErrLocked)
		eq("the loser leaves no key", t.get("lock/", clientv3.WithPrefix()).Count, 1)
		ok(a.Unlock(t.ctx))
		ok(b.TryLock(t.ctx))
		ok(b.Unlock(t.ctx))
		is(b.Unlock(t.ctx), concurrency.ErrLockReleased)
	})
	add("mutex/fence-by-owner-compare", func(t *T) {
		s := t.session(30)
		m := concurrency.NewMutex(s, t.k("lock"))
		ok(m.Lock(t.ctx))
		yes("owner", t.holds(m.IsOwner()))
		must(t.c.Revoke(t.ctx, s.Lease()))
		yes("no owner after the lease is gone", !t.holds(m.IsOwner()))
	})
	add("mutex/queue-in-order", func(t *T) {
		first := concurrency.NewMutex(t.session(30), t.k("lock"))
		ok(first.Lock(t.ctx))
		got := make(chan int, 4)
		for i := 0; i < 4; i++ {
			m := concurrency.NewMutex(t.session(30), t.k("lock"))
			go func() {
				if m.Lock(t.ctx) == nil {
					got <- i
					m.Unlock(t.ctx)
				}
			}()
			for t.get("lock/", clientv3.WithPrefix()).Count != int64(i+2) {
				time.Sleep(5 * time.Millisecond)
			}
		}
		ok(first.Unlock(t.ctx))
		for i := 0; i < 4; i++ {
			select {
			case n := <-got:
				eq("grant order", n, i)
			case <-time.After(8 * time.Second):
				fatal("waiter %d never got the lock", i)
			}
		}
	})
	add("mutex/cancelled-waiter", func(t *T) {
		a, b := concurrency.NewMutex(
			t.session(30),
			t.k("lock"),
		), concurrency.NewMutex(
			t.session(30),
			t.k("lock"),
		)
		ok(a.Lock(t.ctx))
		ctx, cancel := context.WithTimeout(t.ctx, 300*time.Millisecond)
		defer cancel()
		is(b.Lock(ctx), context.DeadlineExceeded)
		eq("the queue entry is removed", t.get("lock/", clientv3.WithPrefix()).Count, 1)
	})
	slow("mutex/dead-holder", 30*time.Second, func(t *T) {
		s := t.session(2)
		a, b := concurrency.NewMutex(
			s,
			t.k("lock"),
		), concurrency.NewMutex(
			t.session(30),
			t.k("lock"),
		)
		ok(a.Lock(t.ctx))
		s.Orphan() // Stop renewing, as if the process had died.
		soon(
			"the waiter gets the lock when the holder's lease ends",
			12*time.Second,
			func() error { return b.Lock(t.ctx) },
		)
	})
	add("election/campaign-proclaim-resign", func(t *T) {
		e := concurrency.NewElection(t.session(30), t.k("e"))
		_, err := e.Leader(t.ctx)
		is(err, concurrency.ErrElectionNoLeader)
		ok(e.Campaign(t.ctx, "one"))
		eq("leader", string(must(e.Leader(t.ctx)).Kvs[0].Value), "one")
		ok(e.Proclaim(t.ctx, "two"))
		eq("leader", string(must(e.Leader(t.ctx)).Kvs[0].Value), "two")
		ok(e.Resign(t.ctx))
		_, err = e.Leader(t.ctx)
		is(err, concurrency.ErrElectionNoLeader)
		is(e.Proclaim(t.ctx, "three"), concurrency.ErrElectionNotLeader)
	})
	add("election/observe-and-take-over", func(t *T) {
		s1, s2 := t.session(30), t.session(30)
		a, b := concurrency.NewElection(s1, t.k("e")), concurrency.NewElection(s2, t.k("e"))
		ctx, cancel := context.WithCancel(t.ctx)
		defer cancel()
		seen := concurrency.NewElection(t.session(30), t.k("e")).Observe(ctx)
		watch := func(want string) {
			for {
				select {
				case r, open := <-seen:
					yes("the observer stays open", open)
					if string(r.Kvs[0].Value) == want {
						return
					}
				case <-time.After(8 * time.Second):
					fatal("the observer never saw %s", want)
				}
			}
		}
		ok(a.Campaign(t.ctx, "a"))
		watch("a")
		won := make(chan error, 1)
		go func() { won <- b.Campaign(t.ctx, "b") }()
		select {
		case <-won:
			fatal("two leaders")
		case <-time.After(300 * time.Millisecond):
		}
		ok(s1.Close())
		soon(
			"the second candidate becomes the leader",
			8*time.Second,
			func() error { return <-won },
		)
		watch("b")
	})
	add("election/resume", func(t *T) {
		s := t.session(30)
		e := concurrency.NewElection(s, t.k("e"))
		ok(e.Campaign(t.ctx, "one"))
		r := concurrency.ResumeElection(s, t.k("e"), e.Key(), e.Rev())
		ok(r.Proclaim(t.ctx, "two"))
		ok(r.Resign(t.ctx))
	})
	for _, lvl := range []struct {
		name string
		iso  concurrency.Isolation
	}{{"serializable-snapshot", concurrency.SerializableSnapshot},
		{"serializable", concurrency.Serializable},
		{"repeatable-reads", concurrency.RepeatableReads}} {
		slow("stm/"+lvl.name, 40*time.Second, func(t *T) {
			const accounts = 5
			for i := 0; i < accounts; i++ {
				t.put(fmt.Sprint(i), "100")
			}
			errs := make(chan error, 5)
			for w := 0; w < 5; w++ {
				go func() {
					for i := 0; i < 15; i++ {
						from, to := t.k(
							fmt.Sprint((w+i)%accounts),
						), t.k(
							fmt.Sprint((w+2*i+1)%accounts),
						)
						_, err := concurrency.NewSTM(t.c, func(s concurrency.STM) error {
							if from == to {
								return nil
							}
							a, _ := strconv.Atoi(s.Get(from))
							b, _ := strconv.Atoi(s.Get(to))
							s.Put(from, strconv.Itoa(a-1))
							s.Put(to, strconv.Itoa(b+1))
							return nil
						}, concurrency.WithIsolation(lvl.iso), concurrency.WithAbortContext(t.ctx))
						if err != nil {
							errs <- err
							return
						}
					}
					errs <- nil
				}()
			}
			for w := 0; w < 5; w++ {
				ok(<-errs)
			}
			sum := 0
			for _, kv := range t.get("", clientv3.WithPrefix()).Kvs {
				n, _ := strconv.Atoi(string(kv.Value))
				sum += n
			}
			eq("total", sum, 100*accounts)
		})
	}
	add("stm/read-committed-and-abort", func(t *T) {
		t.put("a", "1")
		must(concurrency.NewSTM(t.c, func(s concurrency.STM) error {
			s.Put(t.k("b"), s.Get(t.k("a")))
			s.Del(t.k("a"))
			return nil
		}, concurrency.WithIsolation(concurrency.ReadCommitted),
			concurrency.WithPrefetch(t.k("a"))))
		eq("keys", t.keys(t.get("", clientv3.WithPrefix())), "b")
		no := errors.New("no")
		_, err := concurrency.NewSTM(
			t.c,
			func(s concurrency.STM) error { s.Put(t.k("c"), "1"); return no },
		)
		is(err, no)
		eq("nothing written", t.get("c").Count, 0)
	})
	add("recipe/barrier", func(t *T) {
		b := recipe.NewBarrier(t.c, t.k("b"))
		ok(b.Hold())
		done := make(chan error, 3)
		for i := 0; i < 3; i++ {
			w := recipe.NewBarrier(t.client(), t.k("b"))
			go func() { done <- w.Wait() }()
		}
		select {
		case <-done:
			fatal("passed a held barrier")
		case <-time.After(200 * time.Millisecond):
		}
		ok(b.Release())
		for i := 0; i < 3; i++ {
			soon("waiters are released", 8*time.Second, func() error { return <-done })
		}
	})
	add("recipe/double-barrier", func(t *T) {
		var wg sync.WaitGroup
		errs := make(chan error, 3)
		for i := 0; i < 3; i++ {
			b := recipe.NewDoubleBarrier(t.session(30), t.k("b"), 3)
			wg.Add(1)
			go func() {
				defer wg.Done()
				if err := b.Enter(); err != nil {
					errs <- err
				} else if err := b.Leave(); err != nil {
					errs <- err
				}
			}()
		}
		soon("all enter and leave", 15*time.Second, func() error { wg.Wait(); return nil })
		eq("errors", len(errs), 0)
	})
	add("recipe/queues", func(t *T) {
		q := recipe.NewQueue(t.c, t.k("q"))
		for i := 0; i < 5; i++ {
			ok(q.Enqueue(fmt.Sprint(i)))
		}
		for i := 0; i < 5; i++ {
			eq("first in, first out", must(q.Dequeue()), fmt.Sprint(i))
		}
		p := recipe.NewPriorityQueue(t.c, t.k("p"))
		ok(p.Enqueue("late", 9))
		ok(p.Enqueue("early", 1))
		ok(p.Enqueue("early too", 1))
		eq(
			"by priority",
			must(p.Dequeue())+", "+must(p.Dequeue())+", "+must(p.Dequeue()),
			"early, early too, late",
		)
		got := make(chan error, 1)
		go func() { _, err := q.Dequeue(); got <- err }()
		time.Sleep(100 * time.Millisecond)
		ok(q.Enqueue("x"))
		soon("a read from an empty queue blocks", 8*time.Second, func() error { return <-got })
	})
	add("recipe/rw-mutex", func(t *T) {
		r1, r2, w := recipe.NewRWMutex(
			t.session(30),
			t.k("rw"),
		), recipe.NewRWMutex(
			t.session(30),
			t.k("rw"),
		), recipe.NewRWMutex(
			t.session(30),
			t.k("rw"),
		)
		ok(r1.RLock())
		soon("two readers", 5*time.Second, r2.RLock)
		got := make(chan error, 1)
		go func() { got <- w.Lock() }()
		select {
		case <-got:
			fatal("a writer acquired the lock while readers held it")
		case <-time.After(300 * time.Millisecond):
		}
		ok(r1.RUnlock())
		ok(r2.RUnlock())
		soon("the writer acquires the lock", 8*time.Second, func() error { return <-got })
		ok(w.Unlock())
	})
}
