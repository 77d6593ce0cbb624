package checks

import (
	"fmt"
	"testing"
	"time"

	. "lockkeeper/compat/consul/testkit"
)

// These tests do not run in parallel, because any write may wake a query for a missing key or for
// sessions.

// blockingScene creates the keys d/free and d/held, and returns the session that holds the latter.
func (f fixture) blockingScene() string {
	f.put("d/free", "1")
	return f.hold("d/held")
}

// block starts a query that waits for the next change, and returns the current index too.
func (f fixture) block(request string) (<-chan Response, uint64) {
	f.Helper()
	index := f.http(request, "").Index(f)
	return Block(f, server, f.expand(request), index), index
}

func TestBlockingQueryWakes(t *testing.T) {
	type change = func(f fixture, holder string)
	put := func(key string) change { return func(f fixture, _ string) { f.put(key, "2") } }
	remove := func(f fixture, _ string) { f.delete("d/free") }
	release := func(f fixture, holder string) { f.release("d/held", holder) }
	destroy := func(f fixture, holder string) { f.destroy(holder) }
	for _, c := range []struct {
		name, path string
		change     change
		status     int
	}{
		{"key on a write", "kv/$P/d/free", put("d/free"), 200},
		{"key on its deletion", "kv/$P/d/free", remove, 404},
		{"key on its creation", "kv/$P/d/new", put("d/new"), 200},
		{"key on a release", "kv/$P/d/held?consistent", release, 200},
		{"key on the end of its session", "kv/$P/d/held", destroy, 200},
		{"stale read on a write", "kv/$P/d/free?stale", put("d/free"), 200},
		{"prefix on a creation", "kv/$P/d/?recurse", put("d/new"), 200},
		{"prefix on a deletion", "kv/$P/d/?recurse", remove, 200},
		{"key list on a creation", "kv/$P/d/?keys", put("d/new"), 200},
		{"session on its end", "session/info/", destroy, 200},
		{"session list on a creation", "session/list",
			func(f fixture, _ string) { f.session() }, 200},
	} {
		run(t, c.name, func(f fixture) {
			holder, request := f.blockingScene(), "GET "+c.path
			if c.path == "session/info/" {
				request += holder
			}
			before := f.http(request, "")
			pending, index := f.block(request)
			c.change(f, holder)
			woken := Receive(f, pending, Promptly).Expect(f, c.status, "")
			Above(f, woken.Index(f), index)
			Equal(f, woken.Body == before.Body, false)
			Equal(f, woken.Body, f.http(request, "").Body)
		})
	}
	run(t, "all waiters", func(f fixture) {
		f.put("a", "1")
		request := fmt.Sprint("GET kv/$P/a?wait=50s&index=", f.get("a").ModifyIndex)
		var waiters []<-chan Response
		for range 50 {
			waiters = append(waiters, Background(func() Response { return f.http(request, "") }))
		}
		StaysBlocked(f, waiters[49], 500*time.Millisecond)
		f.put("a", "2")
		for _, waiter := range waiters {
			Receive(f, waiter, Promptly).Expect(f, 200, `"Value":"Mg=="`)
		}
	})
}

func TestBlockingQueryIgnores(t *testing.T) {
	for _, c := range []struct{ name, path, key, value string }{
		{"another key", "kv/$P/d/free", "d/freed", "2"},
		{"a write of the same value", "kv/$P/d/free", "d/free", "1"},
		{"a key outside its prefix", "kv/$P/d/?recurse", "db", "2"},
	} {
		run(t, c.name, func(f fixture) {
			f.blockingScene()
			pending, _ := f.block("GET " + c.path)
			f.put(c.key, c.value)
			StaysBlocked(f, pending, 500*time.Millisecond)
			f.put("d/free", "2")
			Receive(f, pending, Promptly).Expect(f, 200, `"Value":"Mg=="`)
		})
	}
}

func TestBlockingQueryDuration(t *testing.T) {
	for _, c := range []struct {
		name        string
		index       func(current uint64) uint64
		wait, least time.Duration
	}{
		{"index 0", func(uint64) uint64 { return 0 }, time.Minute, 0},
		{"past index", func(i uint64) uint64 { return i - 1 }, time.Minute, 0},
		{"current index", func(i uint64) uint64 { return i }, time.Second, time.Second},
		{"future index", func(i uint64) uint64 { return i + 1e6 }, time.Second, time.Second},
	} {
		run(t, c.name, func(f fixture) {
			f.put("a", "1")
			current, start := f.get("a").ModifyIndex, time.Now()
			request := fmt.Sprintf("GET kv/$P/a?index=%d&wait=%v", c.index(current), c.wait)
			Equal(f, f.http(request, "").Expect(f, 200, "MQ==").Index(f), current)
			f.lasted(start, c.least, c.least+2*time.Second)
		})
	}
}
