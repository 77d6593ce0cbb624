package checks

import (
	"fmt"
	"math"
	"path"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/hashicorp/consul/api"

	. "lockkeeper/compat/consul/testkit"
)

// entry is the part of a key that does not depend on other tests.
type entry struct {
	value, session   string
	flags, lockIndex uint64
}

func (f fixture) expectEntry(key string, want entry) {
	f.Helper()
	pair := f.get(key)
	if pair == nil {
		f.Fatalf("the key %q does not exist", key)
	}
	Equal(f, entry{string(pair.Value), pair.Session, pair.Flags, pair.LockIndex}, want)
}

func (f fixture) cas(key, value string, index uint64) bool {
	pair := f.pair(key, value)
	pair.ModifyIndex = index
	return Result(kv.CAS(pair, nil)).Must(f)
}

// concurrently calls work from several goroutines, and stops the test if a call fails.
func (f fixture) concurrently(workers int, work func(worker int) error) {
	f.Helper()
	var group sync.WaitGroup
	results := make([]error, workers)
	for worker := range workers {
		group.Go(func() { results[worker] = work(worker) })
	}
	group.Wait()
	Equal(f, results, make([]error, workers))
}

func TestKVRequest(t *testing.T) {
	const limit = 512 << 10
	runExchanges(t, []exchange{
		{"base64 value", "GET kv/$P/a", "", 200, `"Value":"MQ=="`},
		{"pretty output", "GET kv/$P/a?pretty", "", 200, "\n    {\n        \""},
		{"largest value", "PUT kv/$P/a", strings.Repeat("x", limit), 200, "true"},
		{"oversized value", "PUT kv/$P/a", strings.Repeat("x", limit+1), 413, "too large"},
		{"oversized key", "PUT kv/$P/" + strings.Repeat("k", 4096), "", perServer(200, 413), ""},
		{"read without a key", "GET kv/", "", 400, "Missing key name"},
		{"write without a key", "PUT kv/", "1", 400, "Missing key name"},
		{"deletion without a key", "DELETE kv/", "", 400, "Missing key name"},
		{"deletion of a missing key", "DELETE kv/$P/b", "", 200, "true"},
		{"malformed flags", "PUT kv/$P/a?flags=x", "", 500, "invalid syntax"},
		{"malformed cas", "PUT kv/$P/a?cas=x", "", 500, "invalid syntax"},
		{"cas with recurse", "DELETE kv/$P/a?cas=7&recurse", "", 400, "Conflicting"},
		{"acquire with release", "PUT kv/$P/a?acquire=x&release=x", "", 400, "Conflicting"},
		{"acquire with cas", "PUT kv/$P/a?acquire=x&cas=0", "", 400, "Conflicting"},
		{"unknown session", "PUT kv/$P/a?acquire=" + unknownSession, "",
			500, `invalid session "` + unknownSession + `"`},
		{"empty session", "PUT kv/$P/a?acquire=", "", 500, "missing session"},
		{"local datacenter", "GET kv/$P/a?dc=dc1", "", 200, "$P/a"},
		{"unknown datacenter", "GET kv/$P/a?dc=dc2", "", 500, "No path to datacenter"},
		{"malformed index", "GET kv/$P/a?index=x", "", 400, "Invalid index"},
		{"malformed wait", "GET kv/$P/a?index=1&wait=x", "", 400, "Invalid wait time"},
		{"stale with consistent", "GET kv/$P/a?stale&consistent", "",
			400, "Cannot specify ?stale with ?consistent"},
	})
}

func TestKVRead(t *testing.T) {
	run(t, "returns all fields of a free key", func(f fixture) {
		written := f.http(fmt.Sprint("PUT kv/$P/a?flags=", uint64(math.MaxUint64)), "")
		Equal(f, written.Expect(f, 200, "true").Header.Get("Content-Type"), "application/json")
		response := f.http("GET kv/$P/a", "")
		Equal(f, response.Header.Get("Content-Type"), "application/json")
		index := float64(response.Index(f))
		Equal(f, Decode[[]map[string]any](f, response), []map[string]any{{
			"Key": f.prefix + "a", "Value": nil, "Flags": float64(math.MaxUint64),
			"LockIndex": 0.0, "CreateIndex": index, "ModifyIndex": index,
		}})
		f.expectEntry("a", entry{flags: math.MaxUint64})
	})
	run(t, "preserves binary values", func(f fixture) {
		var value []byte
		for b := range 256 {
			value = append(value, byte(b))
		}
		f.put("a", string(value))
		f.expectEntry("a", entry{value: string(value)})
		raw := f.http("GET kv/$P/a?raw", "")
		Equal(f, raw.Body, string(value))
		Contains(f, raw.Header.Get("Content-Type"), "text/plain")
	})
	for _, query := range []string{"", "?raw", "?recurse", "?keys"} {
		run(t, "of a missing key"+query, func(f fixture) {
			response := f.http("GET kv/$P/a"+query, "").Expect(f, 404, "")
			Equal(f, response.Body, "")
			Above(f, response.Index(f), 0)
			Equal(f, response.Header.Get("X-Consul-KnownLeader"), "true")
			Equal(f, f.get("a"), nil)
		})
	}
	for _, query := range []string{"", "?consistent", "?consistent=", "?stale", "?stale="} {
		run(t, "reports the leader"+query, func(f fixture) {
			f.put("a", "1")
			header := f.http("GET kv/$P/a"+query, "").Expect(f, 200, "MQ==").Header
			Equal(f, header.Get("X-Consul-KnownLeader"), "true")
			Equal(f, header.Get("X-Consul-LastContact"), "0")
		})
	}
	run(t, "sees every acknowledged write", func(f fixture) {
		var previous uint64
		for i := range 100 {
			f.put("a", strconv.Itoa(i))
			pair, meta, err := kv.Get(f.prefix+"a", &api.QueryOptions{RequireConsistent: i%2 == 0})
			Equal(f, err, nil)
			Equal(f, string(pair.Value), strconv.Itoa(i))
			Above(f, meta.LastIndex, previous)
			previous = meta.LastIndex
		}
	})
}

func TestKVPrefix(t *testing.T) {
	fill := func(f fixture) {
		for _, key := range []string{"db", "d/3", "d/2/y", "d/1", "d/2/x"} {
			f.put(key, key)
		}
	}
	for prefix, want := range map[string]string{
		"d/": "d/1 d/2/x d/2/y d/3", "d": "d/1 d/2/x d/2/y d/3 db",
	} {
		run(t, "lists in order "+strings.ReplaceAll(prefix, "/", " and slash"), func(f fixture) {
			fill(f)
			var values []string
			for _, pair := range Result(kv.List(f.prefix+prefix, nil)).Must(f) {
				Equal(f, pair.Key, f.prefix+string(pair.Value))
				values = append(values, string(pair.Value))
			}
			Equal(f, values, strings.Fields(want))
		})
	}
	run(t, "groups keys at the separator", func(f fixture) {
		fill(f)
		Equal(f, Result(kv.Keys(f.prefix+"d/", "/", nil)).Must(f),
			strings.Fields(f.expand("$P/d/1 $P/d/2/ $P/d/3")))
	})
	run(t, "deletion removes only matching keys and advances the index", func(f fixture) {
		fill(f)
		before := f.http("GET kv/$P/d/?recurse", "").Index(f)
		Equal(f, before, f.get("d/2/x").ModifyIndex)
		Value(kv.DeleteTree(f.prefix+"d/", nil)).Must(f)
		Equal(f, f.keys(), []string{"db"})
		Above(f, f.http("GET kv/$P/d/?recurse", "").Index(f), before)
	})
}

func TestKVWrite(t *testing.T) {
	run(t, "replaces the flags and keeps CreateIndex", func(f fixture) {
		f.http("PUT kv/$P/a?flags=7", "1").Expect(f, 200, "true")
		before := f.get("a")
		f.put("a", "2")
		f.expectEntry("a", entry{value: "2"})
		Equal(f, f.get("a").CreateIndex, before.CreateIndex)
		Above(f, f.get("a").ModifyIndex, before.ModifyIndex)
	})
	run(t, "of the same value keeps ModifyIndex", func(f fixture) {
		f.put("a", "1")
		before := f.get("a")
		f.put("a", "1")
		Equal(f, f.get("a"), before)
	})
	run(t, "after a deletion assigns a new CreateIndex", func(f fixture) {
		f.put("a", "1")
		before := f.get("a")
		f.delete("a")
		Equal(f, f.get("a"), nil)
		f.put("a", "1")
		Above(f, f.get("a").CreateIndex, before.ModifyIndex)
	})
}

func TestKVCompareAndSet(t *testing.T) {
	run(t, "with index 0 only creates", func(f fixture) {
		Equal(f, f.cas("a", "1", 5), false)
		Equal(f, f.cas("a", "2", 0), true)
		Equal(f, f.cas("a", "3", 0), false)
		f.expectEntry("a", entry{value: "2"})
	})
	run(t, "requires the current index", func(f fixture) {
		f.put("a", "1")
		index := f.get("a").ModifyIndex
		Equal(f, f.cas("a", "2", index-1), false)
		Equal(f, f.cas("a", "3", index), true)
		Equal(f, f.cas("a", "4", index), false)
		f.expectEntry("a", entry{value: "3"})
	})
	run(t, "guards a deletion", func(f fixture) {
		f.put("a", "1")
		index := f.get("a").ModifyIndex
		deleteAt := func(index uint64) bool {
			pair := &api.KVPair{Key: f.prefix + "a", ModifyIndex: index}
			return Result(kv.DeleteCAS(pair, nil)).Must(f)
		}
		Equal(f, []bool{deleteAt(0), deleteAt(index + 1)}, []bool{false, false})
		f.expectEntry("a", entry{value: "1"})
		Equal(f, deleteAt(index), true)
		Equal(f, f.get("a"), nil)
		Equal(f, deleteAt(index), true)
	})
	run(t, "loses no concurrent update", func(f fixture) {
		f.put("a", "")
		f.concurrently(4, func(int) error {
			for appended := 0; appended < 15; {
				pair, _, err := kv.Get(f.prefix+"a", nil)
				if err != nil {
					return err
				}
				pair.Value = append(pair.Value, 'x')
				if isWritten, _, err := kv.CAS(pair, nil); err != nil {
					return err
				} else if isWritten {
					appended++
				}
			}
			return nil
		})
		Equal(f, len(f.get("a").Value), 60)
	})
}

func TestKVLock(t *testing.T) {
	// Session $A holds the key, with the value "old". The request sends the value "new".
	for _, c := range []struct {
		name, query, result string
		want                entry
	}{
		{"rejects another session", "acquire=$B", "false", entry{"old", "$A", 1, 1}},
		{"lets the holder update", "acquire=$A&flags=9", "true", entry{"new", "$A", 9, 1}},
		{"ignores another session's release", "release=$B", "false", entry{"old", "$A", 1, 1}},
		{"stores the value of a release", "release=$A", "true", entry{"new", "", 0, 1}},
		{"survives a plain write", "", "true", entry{"new", "$A", 0, 0}},
		{"survives a compare-and-set", "cas=$I", "true", entry{"new", "$A", 0, 0}},
	} {
		run(t, c.name, func(f fixture) {
			a := f.session()
			f.http("PUT kv/$P/a?flags=1&acquire="+a, "old").Expect(f, 200, "true")
			index := f.get("a").ModifyIndex
			names := strings.NewReplacer("$A", a, "$B", f.session(), "$I", fmt.Sprint(index))
			f.http("PUT kv/$P/a?"+names.Replace(c.query), "new").Expect(f, 200, c.result)
			c.want.session = names.Replace(c.want.session)
			f.expectEntry("a", c.want)
			Equal(f, f.get("a").ModifyIndex > index, c.result == "true")
		})
	}
	run(t, "cannot be released unless it is held", func(f fixture) {
		id := f.hold("a")
		Equal(f, []bool{f.release("a", id), f.release("a", id)}, []bool{true, false})
		Equal(f, f.release("b", id), false)
		Equal(f, f.keys(), []string{"a"})
	})
	run(t, "counts holders until the key is deleted", func(f fixture) {
		Equal(f, f.release("a", f.hold("a")), true)
		f.expectEntry("a", entry{session: f.hold("a"), lockIndex: 2})
		f.delete("a")
		f.expectEntry("a", entry{session: f.hold("a"), lockIndex: 1})
	})
	run(t, "returns a fencing token on Lockkeeper", func(f fixture) {
		response := f.http("PUT kv/$P/a?acquire="+f.session(), "").Expect(f, 200, "true")
		Equal(f, response.Header.Get("X-Lockkeeper-Token"),
			perServer("", fmt.Sprint(f.get("a").ModifyIndex)))
	})
	run(t, "is released atomically with the session's other locks", func(f fixture) {
		id := f.hold("0")
		for i := range 10 {
			Equal(f, f.acquire(strconv.Itoa(i), id), true)
		}
		f.destroy(id)
		for i := range 10 {
			f.expectEntry(strconv.Itoa(i), entry{lockIndex: 1})
			Equal(f, f.get(strconv.Itoa(i)).ModifyIndex, f.get("0").ModifyIndex)
		}
	})
	run(t, "is deleted with a session that has the behavior delete", func(f fixture) {
		f.put("b", "1")
		f.destroy(f.hold("a", `"Behavior":"delete"`))
		Equal(f, f.keys(), []string{"b"})
	})
	run(t, "has one winner among concurrent sessions", func(f fixture) {
		ids, hasWon := make([]string, 16), make([]bool, 16)
		for i := range ids {
			ids[i] = f.session()
		}
		f.concurrently(len(ids), func(i int) (err error) {
			hasWon[i], _, err = kv.Acquire(&api.KVPair{Key: f.prefix + "a", Session: ids[i]}, nil)
			return err
		})
		holder := f.get("a").Session
		for i, id := range ids {
			Equal(f, hasWon[i], id == holder)
		}
	})
}

func TestKeyName(t *testing.T) {
	for _, c := range []struct{ name, sent, stored string }{
		{"space", "a%20b", "a b"},
		{"encoded slash", "a%2Fb", "a/b"},
		{"twice encoded slash", "a%252Fb", "a%2Fb"},
		{"trailing slash", "a/", "a/"},
		{"Unicode", "%CE%BB%E9%8D%B5", "λ鍵"},
		{"plus", "a+b%2Bc", "a+b+c"},
		{"URL delimiters", "a%3Fb%23c%25", "a?b#c%"},
		{"punctuation", "a:b@c;d&e.json", "a:b@c;d&e.json"},
		{"upper case", "aBc", "aBc"},
		{"JSON escapes", "a%22b%5C", `a"b\`},
	} {
		run(t, c.name, func(f fixture) {
			f.http("PUT kv/$P/"+c.sent, "1").Expect(f, 200, "true")
			Equal(f, f.keys(), []string{c.stored})
			Equal(f, f.http("GET kv/$P/"+c.sent+"?raw", "").Body, "1")
		})
	}
	for name, key := range map[string]string{
		"double slash": "$P/a//b", "dot": "$P/a/./b", "two dots": "$P/a/../b",
		"leading slash": "/$P/a",
	} {
		run(t, name, func(f fixture) {
			response := f.http("PUT kv/"+key, "1")
			if isConsul {
				Equal(f, response.Status/100, 3)
				Equal(f, response.Header.Get("Location"), path.Clean(f.expand("/v1/kv/"+key)))
			} else {
				response.Expect(f, 200, "true")
				f.http("GET kv/"+key, "").Expect(f, 200, f.expand(`"Key":"`+key+`"`))
			}
			f.http("GET "+path.Clean("kv/"+key), "").Expect(f, 404, "")
		})
	}
	run(t, "round trip through the client", func(f fixture) {
		for _, key := range []string{"λ 鍵/x", "a b+c%d?e#f&g=h", strings.Repeat("deep/", 100)} {
			f.put(key, "1")
			Equal(f, f.get(key).Key, f.prefix+key)
		}
	})
}
