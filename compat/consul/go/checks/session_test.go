package checks

import (
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	. "lockkeeper/compat/consul/testkit"
)

func TestSessionDefaults(t *testing.T) {
	f := setUp(t)
	created := Decode[map[string]string](f, f.http("PUT session/create", ""))
	Equal(f, len(created), 1)
	uuid := regexp.MustCompile(`^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$`)
	Equal(f, uuid.MatchString(created["ID"]), true)

	session := f.info(created["ID"])
	Above(f, session.CreateIndex, 0)
	Equal(f, *session, api.SessionEntry{
		ID: created["ID"], Node: Value(server.Client.Agent().NodeName()).Must(f),
		LockDelay: 15 * time.Second, Behavior: "release", NodeChecks: []string{"serfHealth"},
		CreateIndex: session.CreateIndex,
	})
	raw := Decode[[]map[string]any](f, f.http("GET session/info/"+session.ID, ""))[0]
	Equal(f, raw["ModifyIndex"], raw["CreateIndex"])
}

func TestSessionStoresField(t *testing.T) {
	for _, c := range []struct{ name, body, stored string }{
		{"empty object", `{}`, `"Behavior":"release"`},
		{"lower-case names", `{"ttl":"20s","lockdelay":"3s","behavior":"delete","checks":[]}`,
			`"LockDelay":3000000000,"Behavior":"delete","TTL":"20s"`},
		{"lock-delay in seconds", `{"LockDelay":5}`, `"LockDelay":5000000000,`},
		{"lock-delay in nanoseconds", `{"LockDelay":5000000000}`, `"LockDelay":5000000000,`},
		{"lock-delay with a unit", `{"LockDelay":"7s"}`, `"LockDelay":7000000000,`},
		{"fractional lock-delay", `{"LockDelay":"0.001s"}`, `"LockDelay":1000000,`},
		{"1ns means 1 s", `{"LockDelay":"1ns"}`, `"LockDelay":1000000000,`},
		{"zero lock-delay", `{"LockDelay":"0s"}`, `"LockDelay":0,`},
		{"lock-delay above the limit", `{"LockDelay":"90s"}`, `"LockDelay":90000000000,`},
		{"TTL spelling", `{"TTL":"15.000000s"}`, `"TTL":"15.000000s"`},
		{"shortest TTL", `{"TTL":"10s"}`, `"TTL":"10s"`},
		{"longest TTL", `{"TTL":"86400s"}`, `"TTL":"86400s"`},
		{"zero TTL", `{"TTL":"0s"}`, `"TTL":"0s"`},
		{"Unicode name", `{"Name":"λ 鍵"}`, `"Name":"λ 鍵"`},
	} {
		run(t, c.name, func(f fixture) {
			id := Decode[api.SessionEntry](f, f.http("PUT session/create", c.body)).ID
			defer f.destroy(id)
			f.http("GET session/info/"+id, "").Expect(f, 200, c.stored)
		})
	}
	for _, field := range []string{"Checks", "NodeChecks"} {
		run(t, "empty "+field, func(f fixture) {
			Equal(f, len(f.info(f.session(`"`+field+`":[]`)).NodeChecks), 0)
		})
	}
}

func TestSessionRequest(t *testing.T) {
	const create = "PUT session/create"
	runExchanges(t, []exchange{
		{"short TTL", create, `{"TTL":"5s"}`,
			500, "Invalid Session TTL '5000000000', must be between [10s=24h0m0s]"},
		{"long TTL", create, `{"TTL":"86401s"}`, 500, "Invalid Session TTL"},
		{"malformed TTL", create, `{"TTL":"soon"}`, 500, "TTL 'soon' invalid"},
		{"unknown behavior", create, `{"Behavior":"keep"}`, 500, "Invalid Behavior setting 'keep'"},
		{"unknown check", create, `{"Checks":["web"]}`, 500, "Missing check 'web' registration"},
		{"unknown node", create, `{"Node":"absent"}`, 500, "Missing node registration"},
		{"malformed JSON", create, `{"TTL":`, 400, "Request decode failed"},
		{"malformed lock-delay", create, `{"LockDelay":"soon"}`, 400, "Request decode failed"},
		{"info of an unknown ID", "GET session/info/" + unknownSession, "", 200, "[]"},
		{"renewal of an unknown ID", "PUT session/renew/" + unknownSession, "",
			404, "Session id '" + unknownSession + "' not found"},
		{"destruction of an unknown ID", "PUT session/destroy/" + unknownSession, "", 200, "true"},
		{"info without an ID", "GET session/info/", "", 400, "Missing session"},
		{"renewal without an ID", "PUT session/renew/", "", 400, "Missing session"},
		{"destruction without an ID", "PUT session/destroy/", "", 400, "Missing session"},
		{"list of an unknown node", "GET session/node/absent", "", 200, "[]"},
	})
	run(t, "error text in the client", func(f fixture) {
		Result(sessions.Create(&api.SessionEntry{TTL: "1s"}, nil)).
			Fails(f, "Unexpected response code: 500 (Invalid Session TTL")
	})
}

func TestSessionLifecycle(t *testing.T) {
	f := setUp(t)
	request := &api.SessionEntry{Name: "worker", TTL: "30s", LockDelay: time.Second}
	id := Result(sessions.Create(request, nil)).Must(f)
	session, meta, err := sessions.Info(id, nil)
	Equal(f, err, nil)
	Equal(f, []any{session.Name, session.TTL, session.LockDelay, meta.KnownLeader},
		[]any{"worker", "30s", time.Second, true})
	Above(f, meta.LastIndex, 0)

	hasID := func(s *api.SessionEntry) bool { return s.ID == id }
	Equal(f, slices.ContainsFunc(Result(sessions.List(nil)).Must(f), hasID), true)
	Equal(f, slices.ContainsFunc(Result(sessions.Node(session.Node, nil)).Must(f), hasID), true)
	Equal(f, Result(sessions.Renew(id, nil)).Must(f).ID, id)

	f.destroy(id)
	Equal(f, f.info(id), nil)
	Above(f, f.http("GET session/info/"+id, "").Index(f), meta.LastIndex)
	Equal(f, Result(sessions.Renew(id, nil)).Must(f), nil)
}

func TestSessionWithoutTTLCanBeRenewed(t *testing.T) {
	f := setUp(t)
	id := f.session()
	Equal(f, Result(sessions.Renew(id, nil)).Must(f).ID, id)
}

func TestSessionExpiry(t *testing.T) {
	t.Parallel()
	const ttl, field = 10 * time.Second, `"TTL":"10s"`
	runParallel(t, "releases keys after twice the TTL", func(f fixture) {
		start := time.Now()
		id := f.session(field)
		f.http("PUT kv/$P/a?acquire="+id, "kept").Expect(f, 200, "true")
		Receive(f, Block(f, server, f.expand("GET kv/$P/a"), f.get("a").ModifyIndex), 3*ttl)
		f.lasted(start, 2*ttl, 2*ttl+Promptly)
		f.expectEntry("a", entry{value: "kept", lockIndex: 1})
		Equal(f, f.info(id), nil)
	})
	runParallel(t, "counts from the last renewal and deletes keys", func(f fixture) {
		id := f.hold("a", field, `"Behavior":"delete"`)
		pending := Block(f, server, f.expand("GET kv/$P/a"), f.get("a").ModifyIndex)
		StaysBlocked(f, pending, ttl/2)
		start := time.Now()
		Equal(f, Result(sessions.Renew(id, nil)).Must(f).ID, id)
		Receive(f, pending, 3*ttl).Expect(f, 404, "")
		f.lasted(start, 2*ttl, 2*ttl+Promptly)
	})
	runParallel(t, "is prevented by RenewPeriodic", func(f fixture) {
		id, stop := f.session(field), make(chan struct{})
		renewal := Background(func() error { return sessions.RenewPeriodic("10s", id, nil, stop) })
		StaysBlocked(f, renewal, 2*ttl+2*time.Second)
		Equal(f, f.info(id).ID, id)
		close(stop)
		Equal(f, Receive(f, renewal, Promptly), nil)
		Equal(f, f.info(id), nil)
	})
	runParallel(t, "is reported by RenewPeriodic", func(f fixture) {
		id := f.session(field)
		renewal := Background(func() error { return sessions.RenewPeriodic("10s", id, nil, nil) })
		f.destroy(id)
		Equal(f, Receive(f, renewal, ttl), api.ErrSessionExpired)
	})
}

func TestLockDelay(t *testing.T) {
	t.Parallel()
	const long = `"LockDelay":"60s"`
	runParallel(t, "lasts as requested", func(f fixture) {
		holder, next := f.hold("a", `"LockDelay":"3s"`), f.session()
		start := time.Now()
		f.destroy(holder)
		Eventually(f, 10*time.Second, func() bool { return f.acquire("a", next) })
		f.lasted(start, 3*time.Second, 5*time.Second)
	})
	run(t, "blocks only acquisitions", func(f fixture) {
		f.destroy(f.hold("a", long))
		next := f.session()
		Equal(f, f.get("a").Session, "")
		Equal(f, f.acquire("a", next), false)
		f.http("PUT txn", `[{"KV":{"Verb":"lock","Key":"$P/a","Session":"`+next+`"}}]`).
			Expect(f, 409, "due to lock delay")
		Equal(f, f.cas("a", "2", f.get("a").ModifyIndex), true)
	})
	run(t, "applies to a key that the session deleted", func(f fixture) {
		f.destroy(f.hold("a", long, `"Behavior":"delete"`))
		Equal(f, f.get("a"), nil)
		Equal(f, f.acquire("a", f.session()), false)
	})
	for name, free := range map[string]func(fixture){
		"if it is zero": func(f fixture) { f.destroy(f.hold("a")) },
		"if it is 1 ms": func(f fixture) {
			f.destroy(f.hold("a", `"LockDelay":"1ms"`))
			time.Sleep(perServer(2*time.Millisecond, 0))
		},
		"after a release": func(f fixture) {
			id := f.hold("a", long)
			Equal(f, f.release("a", id), true)
			f.destroy(id)
		},
		"after a deletion": func(f fixture) {
			id := f.hold("a", long)
			f.delete("a")
			f.destroy(id)
		},
	} {
		run(t, "does not apply "+name, func(f fixture) {
			free(f)
			f.hold("a")
		})
	}
}
