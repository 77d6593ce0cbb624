package checks

import (
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"

	. "lockkeeper/compat/consul/testkit"
)

// op is a KV operation whose key has no prefix.
type op = api.KVTxnOp

func (f fixture) txn(ops ...op) (bool, *api.TxnResponse) {
	f.Helper()
	var request api.TxnOps
	for _, o := range ops {
		o.Key = f.prefix + o.Key
		request = append(request, &api.TxnOp{KV: &o})
	}
	isCommitted, response, _, err := server.Client.Txn().Txn(request, nil)
	Equal(f, err, nil)
	return isCommitted, response
}

// txnScene is the state before a transaction: d/a has the value "1", and d/held is locked.
type txnScene struct {
	holder, other string
	index         uint64 // The ModifyIndex of d/a.
}

func (f fixture) txnScene() txnScene {
	f.put("d/a", "1")
	return txnScene{f.hold("d/held"), f.session(), f.get("d/a").ModifyIndex}
}

// resolve fills in the placeholders of a table row.
func (s txnScene) resolve(o op) op {
	o.Session = strings.NewReplacer("holder", s.holder, "other", s.other).Replace(o.Session)
	if o.Index == currentIndex {
		o.Index = s.index
	}
	o.Value = []byte("2")
	return o
}

// describe formats a key as name=value, followed by * if it is locked.
func (f fixture) describe(pairs api.KVPairs) string {
	var words []string
	for _, pair := range pairs {
		word := strings.TrimPrefix(pair.Key, f.prefix+"d/") + "=" + string(pair.Value)
		if pair.Session != "" {
			word += "*"
		}
		words = append(words, word)
	}
	return strings.Join(words, " ")
}

const currentIndex, staleIndex, initialKeys = 1 << 60, 1, "a=1 held=*"

func TestTxnCommits(t *testing.T) {
	for _, c := range []struct {
		op            op
		results, keys string
	}{
		{op{Verb: "set", Key: "d/b"}, "b=", "a=1 b=2 held=*"},
		{op{Verb: "cas", Key: "d/a", Index: currentIndex}, "a=", "a=2 held=*"},
		{op{Verb: "lock", Key: "d/a", Session: "other"}, "a=*", "a=2* held=*"},
		{op{Verb: "unlock", Key: "d/held", Session: "holder"}, "held=", "a=1 held=2"},
		{op{Verb: "get", Key: "d/a"}, "a=1", initialKeys},
		{op{Verb: "get-or-empty", Key: "d/b"}, "b=", initialKeys},
		{op{Verb: "get-tree", Key: "d/"}, initialKeys, initialKeys},
		{op{Verb: "check-index", Key: "d/a", Index: currentIndex}, "a=", initialKeys},
		{op{Verb: "check-session", Key: "d/held", Session: "holder"}, "held=*", initialKeys},
		{op{Verb: "check-not-exists", Key: "d/b"}, "", initialKeys},
		{op{Verb: "delete", Key: "d/a"}, "", "held=*"},
		{op{Verb: "delete-cas", Key: "d/a", Index: currentIndex}, "", "held=*"},
		{op{Verb: "delete-tree", Key: "d/"}, "", ""},
	} {
		run(t, string(c.op.Verb), func(f fixture) {
			isCommitted, response := f.txn(f.txnScene().resolve(c.op))
			Equal(f, response.Errors, nil)
			Equal(f, isCommitted, true)
			var results api.KVPairs
			for _, result := range response.Results {
				results = append(results, result.KV)
			}
			Equal(f, f.describe(results), c.results)
			Equal(f, f.describe(Result(kv.List(f.prefix, nil)).Must(f)), c.keys)
		})
	}
	run(t, "all operations at one index", func(f fixture) {
		_, response := f.txn(op{Verb: "set", Key: "a", Value: []byte("1")},
			op{Verb: "lock", Key: "b", Session: f.session()}, op{Verb: "get", Key: "a"})
		Equal(f, len(response.Results), 3)
		Equal(f, response.Results[1].KV, f.get("b"))
		Equal(f, response.Results[2].KV, f.get("a"))
		Equal(f, f.get("a").ModifyIndex, f.get("b").ModifyIndex)
	})
}

func TestTxnRollsBack(t *testing.T) {
	for _, c := range []struct {
		op     op
		reason string
	}{
		{op{Verb: "cas", Key: "d/a", Index: staleIndex}, "index is stale"},
		{op{Verb: "lock", Key: "d/held", Session: "other"}, "lock is already held"},
		{op{Verb: "lock", Key: "d/a", Session: unknownSession}, "invalid session"},
		{op{Verb: "unlock", Key: "d/held", Session: "other"}, "or is held by another session"},
		{op{Verb: "get", Key: "d/b"}, "doesn't exist"},
		{op{Verb: "check-index", Key: "d/a", Index: staleIndex}, "failed index check"},
		{op{Verb: "check-session", Key: "d/held", Session: "other"}, "failed session check"},
		{op{Verb: "check-not-exists", Key: "d/a"}, "exists"},
		{op{Verb: "delete-cas", Key: "d/a", Index: staleIndex}, "index is stale"},
	} {
		run(t, string(c.op.Verb), func(f fixture) {
			isCommitted, response := f.txn(op{Verb: "set", Key: "d/c"}, f.txnScene().resolve(c.op))
			Equal(f, isCommitted, false)
			Equal(f, len(response.Errors), 1)
			Equal(f, response.Errors[0].OpIndex, 1)
			Contains(f, response.Errors[0].What, c.reason)
			Equal(f, f.describe(Result(kv.List(f.prefix, nil)).Must(f)), initialKeys)
		})
	}
}

func TestTxnRequest(t *testing.T) {
	sets := func(count int) string {
		const set = `{"KV":{"Verb":"set","Key":"$P/a","Value":"Mg=="}}`
		return "[" + strings.Repeat(set+",", count-1) + set + "]"
	}
	runExchanges(t, []exchange{
		{"null errors on success", "PUT txn", sets(1), 200, `"Errors":null`},
		{"null value for a write", "PUT txn", sets(1), 200, `"Value":null`},
		{"null results on failure", "PUT txn", `[{"KV":{"Verb":"get","Key":"$P/b"}}]`,
			409, `"Results":null`},
		{"most operations", "PUT txn", sets(128), 200, ""},
		{"too many operations", "PUT txn", sets(129), 413, "too many operations"},
		{"no operations", "PUT txn", `[]`, 200, `"Errors":null`},
		{"malformed JSON", "PUT txn", `[{"KV":`, 400, "Failed to parse body"},
		{"unknown verb", "PUT txn", `[{"KV":{"Verb":"swap","Key":"$P/a"}}]`, 409, "swap"},
	})
	run(t, "lower-case names", func(f fixture) {
		f.http("PUT txn", `[{"kv":{"verb":"set","key":"$P/a","value":"MQ==","flags":3}}]`).
			Expect(f, 200, "")
		f.expectEntry("a", entry{value: "1", flags: 3})
	})
	run(t, "internal fields of a read only on Consul", func(f fixture) {
		response := f.http("PUT txn", `[{"KV":{"Verb":"get-tree","Key":"$P/"}}]`)
		Equal(f, len(Decode[map[string]any](f, response)) > 2, isConsul)
	})
}
