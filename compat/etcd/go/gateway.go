package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"
)

type object = map[string]any

func b64(s string) string { return base64.StdEncoding.EncodeToString([]byte(s)) }

func (t *T) send(method, path string, body any, token string) (int, string, http.Header) {
	var in io.Reader
	if body != nil {
		in = bytes.NewReader(must(json.Marshal(body)))
	}
	q := must(http.NewRequestWithContext(t.ctx, method, endpoint+path, in))
	if token != "" {
		q.Header.Set("Authorization", token)
	}
	r := must(http.DefaultClient.Do(q))
	defer r.Body.Close()
	return r.StatusCode, string(must(io.ReadAll(r.Body))), r.Header
}

func (t *T) post(path string, body any) object {
	code, text, _ := t.send("POST", path, body, "")
	if code != 200 {
		fatal("%s: status %d: %s", path, code, text)
	}
	var o object
	ok(json.Unmarshal([]byte(text), &o))
	return o
}

// at returns a nested value, for example at(o, "kvs", 0, "value").
func at(o any, path ...any) any {
	for _, p := range path {
		switch p := p.(type) {
		case string:
			m, _ := o.(object)
			o = m[p]
		case int:
			l, _ := o.([]any)
			if p >= len(l) {
				return nil
			}
			o = l[p]
		}
	}
	return o
}

func gatewayChecks() {
	add("gateway/put-range-delete", func(t *T) {
		k := b64(t.k("a"))
		r := t.post("/v3/kv/put", object{"key": k, "value": b64("1")})
		yes("int64 values are strings", fmt.Sprintf("%T", at(r, "header", "revision")) == "string")
		r = t.post("/v3/kv/range", object{"key": k})
		eq("value", at(r, "kvs", 0, "value"), any(b64("1")))
		eq("count", at(r, "count"), any("1"))
		yes(
			"field names match the proto file",
			at(r, "kvs", 0, "create_revision") != nil && at(r, "kvs", 0, "mod_revision") != nil,
		)
		r = t.post("/v3/kv/deleterange", object{"key": k, "prev_kv": true})
		eq("deleted", at(r, "deleted"), any("1"))
		eq("prev", at(r, "prev_kvs", 0, "value"), any(b64("1")))
		yes("zero values are omitted", at(t.post("/v3/kv/range", object{"key": k}), "count") == nil)
	})
	add("gateway/txn", func(t *T) {
		k := b64(t.k("a"))
		txn := object{"compare": []object{{"key": k, "target": "CREATE", "createRevision": "0"}},
			"success": []object{
				{"requestPut": object{"key": k, "value": b64("1")}},
			}, "failure": []object{{"request_range": object{"key": k}}}}
		eq("first", at(t.post("/v3/kv/txn", txn), "succeeded"), any(true))
		r := t.post("/v3/kv/txn", txn)
		eq("second", at(r, "succeeded"), any(nil))
		eq("else branch", at(r, "responses", 0, "response_range", "kvs", 0, "value"), any(b64("1")))
	})
	add("gateway/lease", func(t *T) {
		id := at(t.post("/v3/lease/grant", object{"TTL": 60}), "ID")
		yes("id", id != nil)
		t.post("/v3/kv/put", object{"key": b64(t.k("a")), "value": b64("1"), "lease": id})
		eq(
			"keep-alive",
			at(t.post("/v3/lease/keepalive", object{"ID": id}), "result", "TTL"),
			any("60"),
		)
		r := t.post("/v3/lease/timetolive", object{"ID": id, "keys": true})
		eq("granted", at(r, "grantedTTL"), any("60"))
		eq("keys", at(r, "keys", 0), any(b64(t.k("a"))))
		yes("listed", at(t.post("/v3/lease/leases", object{}), "leases", 0, "ID") != nil)
		t.post("/v3/lease/revoke", object{"ID": id})
		eq("key", t.get("a").Count, 0)
	})
	add("gateway/watch", func(t *T) {
		ctx, cancel := context.WithCancel(t.ctx)
		defer cancel()
		q := must(
			http.NewRequestWithContext(
				ctx,
				"POST",
				endpoint+"/v3/watch",
				strings.NewReader(fmt.Sprintf(`{"create_request":{"key":%q}}`, b64(t.k("a")))),
			),
		)
		r := must(http.DefaultClient.Do(q))
		defer r.Body.Close()
		lines := make(chan string, 4)
		go func() {
			for s := bufio.NewScanner(r.Body); s.Scan(); {
				lines <- s.Text()
			}
		}()
		line := func() (o object) {
			select {
			case l := <-lines:
				ok(json.Unmarshal([]byte(l), &o))
			case <-time.After(8 * time.Second):
				fatal("the stream returned no response")
			}
			return
		}
		eq("created", at(line(), "result", "created"), any(true))
		t.put("a", "1")
		o := line()
		eq("event", at(o, "result", "events", 0, "kv", "value"), any(b64("1")))
		eq("a put has no type", at(o, "result", "events", 0, "type"), any(nil))
		must(t.c.Delete(t.ctx, t.k("a")))
		eq("a delete has a type", at(line(), "result", "events", 0, "type"), any("DELETE"))
	})
	add("gateway/lock", func(t *T) {
		id := at(t.post("/v3/lease/grant", object{"TTL": 60}), "ID")
		k := at(t.post("/v3/lock/lock", object{"name": b64(t.k("l")), "lease": id}), "key")
		key := string(must(base64.StdEncoding.DecodeString(k.(string))))
		yes("the key has the lock name as its prefix", strings.HasPrefix(key, t.k("l/")))
		eq("held", must(t.c.Get(t.ctx, key)).Count, 1)
		t.post("/v3/lock/unlock", object{"key": k})
		eq("free", must(t.c.Get(t.ctx, key)).Count, 0)
		t.post("/v3/lease/revoke", object{"ID": id})
	})
	add("gateway/election", func(t *T) {
		id := at(t.post("/v3/lease/grant", object{"TTL": 60}), "ID")
		name := b64(t.k("e"))
		l := at(
			t.post("/v3/election/campaign", object{"name": name, "lease": id, "value": b64("me")}),
			"leader",
		)
		t.post("/v3/election/proclaim", object{"leader": l, "value": b64("me too")})
		eq(
			"leader",
			at(t.post("/v3/election/leader", object{"name": name}), "kv", "value"),
			any(b64("me too")),
		)
		t.post("/v3/election/resign", object{"leader": l})
		t.post("/v3/lease/revoke", object{"ID": id})
	})
	add("gateway/cluster-and-maintenance", func(t *T) {
		yes("member", at(t.post("/v3/cluster/member/list", object{}), "members", 0, "ID") != nil)
		r := t.post("/v3/maintenance/status", object{})
		yes(
			"version and size",
			at(r, "version") != nil && at(r, "dbSize") != nil && at(r, "leader") != nil,
		)
		yes("hash", at(t.post("/v3/maintenance/hashkv", object{}), "hash") != nil)
		t.post("/v3/maintenance/alarm", object{"action": "GET"})
	})
	add("gateway/errors", func(t *T) {
		code, text, h := t.send("POST", "/v3/kv/put", object{"value": b64("1")}, "")
		eq("status of an invalid argument", code, 400)
		var o object
		ok(json.Unmarshal([]byte(text), &o))
		eq("message", at(o, "message"), any("etcdserver: key is not provided"))
		eq("code", at(o, "code"), any(float64(3)))
		yes("content type", strings.HasPrefix(h.Get("Content-Type"), "application/json"))
		code, _, _ = t.send("POST", "/v3/lease/revoke", object{"ID": 999}, "")
		eq("status of a missing lease", code, 404)
		code, _, _ = t.send("POST", "/v3/kv/put", "no object", "")
		eq("status of bad JSON", code, 400)
		code, _, _ = t.send("POST", "/v3/no/such", object{}, "")
		eq("status of an unknown path", code, 404)
	})
	add("http/version", func(t *T) {
		code, text, _ := t.send("GET", "/version", nil, "")
		var o object
		ok(json.Unmarshal([]byte(text), &o))
		yes(text, code == 200 && at(o, "etcdserver") != nil && at(o, "etcdcluster") != nil)
	})
	add("http/health-livez-readyz", func(t *T) {
		code, text, _ := t.send("GET", "/health", nil, "")
		var o object
		ok(json.Unmarshal([]byte(text), &o))
		yes("health: "+text, code == 200 && at(o, "health") == any("true"))
		for _, p := range []string{"/livez", "/readyz"} {
			code, text, _ = t.send("GET", p, nil, "")
			yes(p+": "+text, code == 200 && strings.HasPrefix(text, "ok"))
		}
		code, text, _ = t.send("GET", "/readyz?verbose", nil, "")
		yes(
			"verbose lists its checks: "+text,
			code == 200 && strings.Contains(text, "linearizable_read"),
		)
	})
	add("http/metrics", func(t *T) {
		code, text, _ := t.send("GET", "/metrics", nil, "")
		eq("status", code, 200)
		for _, m := range []string{"etcd_server_has_leader 1", "etcd_mvcc_db_total_size_in_bytes ",
			"etcd_server_version{", "grpc_server_handled_total{",
			"process_resident_memory_bytes "} {
			yes(m, strings.Contains(text, "\n"+m))
		}
	})
}
