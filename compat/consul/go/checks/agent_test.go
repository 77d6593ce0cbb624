package checks

import (
	"net"
	"testing"

	"github.com/hashicorp/consul/api"

	. "lockkeeper/compat/consul/testkit"
)

func TestAgent(t *testing.T) {
	client := server.Client
	node := Value(client.Agent().NodeName()).Must(t)
	run(t, "is the leader and the only peer", func(f fixture) {
		leader := Value(client.Status().Leader()).Must(f)
		Equal(f, Result(net.SplitHostPort(leader)).Must(f), "127.0.0.1")
		Equal(f, Value(client.Status().Peers()).Must(f), []string{leader})
	})
	run(t, "describes itself", func(f fixture) {
		self := Value(client.Agent().Self()).Must(f)
		config := self["Config"]
		Equal(f, []any{node, config["Datacenter"], config["Version"], self["Member"]["Addr"]},
			[]any{perServer("consul-1", "lockkeeper-1"), "dc1", "1.14.11", "127.0.0.1"})
	})
	run(t, "is the only member", func(f fixture) {
		members := Value(client.Agent().Members(false)).Must(f)
		Equal(f, len(members), 1)
		Equal(f, members[0].Name, node)
	})
	run(t, "is in the catalog", func(f fixture) {
		nodes := Result(client.Catalog().Nodes(nil)).Must(f)
		Equal(f, len(nodes), 1)
		Equal(f, nodes[0].Node, node)
		Equal(f, Value(client.Catalog().Datacenters()).Must(f), []string{"dc1"})
	})
	run(t, "passes serfHealth", func(f fixture) {
		for _, checks := range []api.HealthChecks{
			Result(client.Health().Node(node, nil)).Must(f),
			Result(client.Health().State(api.HealthAny, nil)).Must(f),
		} {
			Equal(f, len(checks), 1)
			Equal(f, []string{checks[0].Node, checks[0].CheckID, checks[0].Status},
				[]string{node, "serfHealth", "passing"})
		}
	})
}

func TestRouting(t *testing.T) {
	runExchanges(t, []exchange{
		{"unknown path", "GET absent/path", "", 404, ""},
		{"service catalog", "GET catalog/services", "",
			perServer(200, 501), perServer("consul", "not supported")},
		{"namespace", "GET kv/$P/a?ns=team", "", 400, ""},
	})
	for _, c := range []struct {
		name, request string
		status        int
		allowed       string
	}{
		{"POST to a key", "POST kv/a", 405, "OPTIONS,GET,PUT,DELETE"},
		{"HEAD of a key", "HEAD kv/a", 405, "OPTIONS,GET,PUT,DELETE"},
		{"OPTIONS of a key", "OPTIONS kv/a", 200, "OPTIONS,GET,PUT,DELETE"},
		{"GET of session creation", "GET session/create", 405, "OPTIONS,PUT"},
		{"GET of a transaction", "GET txn", 405, "OPTIONS,PUT"},
	} {
		run(t, c.name, func(f fixture) {
			Equal(f, f.http(c.request, "").Expect(f, c.status, "").Header.Get("Allow"), c.allowed)
		})
	}
}
