// Package checks tests one server through Consul's Go client, plain HTTP and the consul command.
// Start it through run.sh, which sets SERVER_BIN and CONSUL_BIN.
package checks

import (
	"log"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"lockkeeper/compat/consul/cluster"
	. "lockkeeper/compat/consul/testkit"
)

const unknownSession = "11111111-2222-3333-4444-555555555555"

var (
	isConsul bool
	server   *cluster.Server
	kv       *api.KV
	sessions *api.Session
)

func TestMain(m *testing.M) {
	c, err := cluster.Start(os.Getenv("SERVER_BIN"), 1)
	if err != nil {
		log.Fatal(err)
	}
	isConsul, server = c.IsConsul, c.Servers[0]
	kv, sessions = server.Client.KV(), server.Client.Session()
	c.Close(m.Run() != 0)
}

// perServer selects the expected result of a difference in docs/reference/consul-api.md.
func perServer[V any](consul, lockkeeper V) V {
	if isConsul {
		return consul
	}
	return lockkeeper
}

// fixture gives a test its own key prefix. Its methods take key names without that prefix.
type fixture struct {
	*testing.T
	prefix string
}

func setUp(t *testing.T) fixture {
	name := strings.Map(func(r rune) rune {
		if strings.ContainsRune("/?&#%+=", r) {
			return '_'
		}
		return r
	}, t.Name())
	return fixture{t, name + "/"}
}

// run runs a subtest with a new prefix.
func run(t *testing.T, name string, test func(fixture)) {
	t.Run(name, func(t *testing.T) { test(setUp(t)) })
}

// runParallel is like run, for subtests that spend their time waiting.
func runParallel(t *testing.T, name string, test func(fixture)) {
	run(t, name, func(f fixture) {
		f.Parallel()
		test(f)
	})
}

// expand replaces "$P/" with the prefix.
func (f fixture) expand(text string) string { return strings.ReplaceAll(text, "$P/", f.prefix) }

// http sends a request such as "GET kv/$P/a?raw".
func (f fixture) http(request, body string) Response {
	return Send(server, f.expand(request), f.expand(body))
}

func (f fixture) pair(key, value string) *api.KVPair {
	return &api.KVPair{Key: f.prefix + key, Value: []byte(value)}
}

func (f fixture) get(key string) *api.KVPair { return Result(kv.Get(f.prefix+key, nil)).Must(f) }

func (f fixture) put(key, value string) { Value(kv.Put(f.pair(key, value), nil)).Must(f) }

func (f fixture) delete(key string) { Value(kv.Delete(f.prefix+key, nil)).Must(f) }

// keys returns the names of all keys of the test.
func (f fixture) keys() (names []string) {
	for _, key := range Result(kv.Keys(f.prefix, "", nil)).Must(f) {
		names = append(names, strings.TrimPrefix(key, f.prefix))
	}
	return names
}

// session creates a session without a lock-delay, unless fields, a list of JSON members, sets one.
func (f fixture) session(fields ...string) string {
	f.Helper()
	body := "{" + strings.Join(append([]string{`"LockDelay":"0s"`}, fields...), ",") + "}"
	return Decode[api.SessionEntry](f, f.http("PUT session/create", body)).ID
}

func (f fixture) info(id string) *api.SessionEntry { return Result(sessions.Info(id, nil)).Must(f) }

func (f fixture) destroy(id string) { Value(sessions.Destroy(id, nil)).Must(f) }

func (f fixture) acquire(key, session string) bool {
	return Result(kv.Acquire(&api.KVPair{Key: f.prefix + key, Session: session}, nil)).Must(f)
}

func (f fixture) release(key, session string) bool {
	return Result(kv.Release(&api.KVPair{Key: f.prefix + key, Session: session}, nil)).Must(f)
}

// hold acquires a key with a new session, and returns the session.
func (f fixture) hold(key string, fields ...string) string {
	f.Helper()
	id := f.session(fields...)
	Equal(f, f.acquire(key, id), true)
	return id
}

// exchange is a request, and the status and part of the body that it must return.
type exchange struct {
	name, request, body string
	status              int
	contains            string
}

// runExchanges runs each exchange as a subtest. "$P/a" exists, with the value "1".
func runExchanges(t *testing.T, exchanges []exchange) {
	for _, e := range exchanges {
		run(t, e.name, func(f fixture) {
			f.put("a", "1")
			f.http(e.request, e.body).Expect(f, e.status, f.expand(e.contains))
		})
	}
}

// lasted checks the time since start.
func (f fixture) lasted(start time.Time, least, most time.Duration) {
	f.Helper()
	if elapsed := time.Since(start); elapsed < least || elapsed > most {
		f.Fatalf("took %v, want between %v and %v", elapsed, least, most)
	}
}
