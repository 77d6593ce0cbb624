// Package failover tests three servers while some of them are killed. Start it through
// compat/consul/failover/run.sh, which sets SERVER_BIN. Each test has its own cluster.
package failover

import (
	"fmt"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"lockkeeper/compat/consul/cluster"
	. "lockkeeper/compat/consul/testkit"
)

const electionTimeout = 30 * time.Second

// start returns a new cluster, once all its servers report the same leader.
func start(t *testing.T) (c *cluster.Cluster, leader *cluster.Server, followers []*cluster.Server) {
	t.Parallel()
	c = Value(cluster.Start(os.Getenv("SERVER_BIN"), 3)).Must(t)
	t.Cleanup(func() { c.Close(t.Failed()) })
	Eventually(t, electionTimeout, func() bool {
		leader = c.Leader(c.Servers[0])
		return leader != nil && c.Leader(c.Servers[1]) == leader && c.Leader(c.Servers[2]) == leader
	})
	isLeader := func(s *cluster.Server) bool { return s == leader }
	return c, leader, slices.DeleteFunc(slices.Clone(c.Servers), isLeader)
}

func put(t *testing.T, s *cluster.Server, key, value string) {
	t.Helper()
	Send(s, "PUT kv/"+key, value).Expect(t, 200, "true")
}

func get(t *testing.T, s *cluster.Server, key string) *api.KVPair {
	t.Helper()
	return Decode[api.KVPairs](t, Send(s, "GET kv/"+key, ""))[0]
}

// waitForReplica waits until a key exists in a server's own copy of the data.
func waitForReplica(t *testing.T, s *cluster.Server, key string) {
	t.Helper()
	request := "GET kv/" + key + "?stale"
	Eventually(t, electionTimeout, func() bool { return Send(s, request, "").Status == 200 })
}

func createSession(t *testing.T, s *cluster.Server, body string) string {
	t.Helper()
	return Decode[api.SessionEntry](t, Send(s, "PUT session/create", body)).ID
}

// hold acquires a key with a new session, and returns the session.
func hold(t *testing.T, s *cluster.Server, key, sessionBody string) string {
	t.Helper()
	id := createSession(t, s, sessionBody)
	Send(s, "PUT kv/"+key+"?acquire="+id, "").Expect(t, 200, "true")
	return id
}

func TestFollowers(t *testing.T) {
	c, _, followers := start(t)
	writer, reader := followers[0], followers[1]
	t.Run("report three peers", func(t *testing.T) {
		for _, s := range c.Servers {
			peers := Value(s.Client.Status().Peers()).Must(t)
			Equal(t, len(peers), 3)
			Equal(t, slices.Contains(peers, Value(s.Client.Status().Leader()).Must(t)), true)
		}
	})
	t.Run("read each other's writes", func(t *testing.T) {
		for i := range 50 {
			put(t, writer, "a", fmt.Sprint(i))
			Equal(t, string(get(t, reader, "a").Value), fmt.Sprint(i))
		}
	})
	t.Run("serve stale reads", func(t *testing.T) {
		put(t, writer, "b", "1")
		waitForReplica(t, reader, "b")
		Equal(t, Send(reader, "GET kv/b?stale", "").Header.Get("X-Consul-KnownLeader"), "true")
	})
	t.Run("wake blocking queries", func(t *testing.T) {
		put(t, writer, "c", "1")
		pending := Block(t, reader, "GET kv/c?raw", get(t, reader, "c").ModifyIndex)
		put(t, writer, "c", "2")
		Equal(t, Receive(t, pending, Promptly).Body, "2")
	})
	t.Run("share sessions and locks", func(t *testing.T) {
		id := hold(t, writer, "d", `{"TTL":"60s"}`)
		Send(reader, "PUT session/renew/"+id, "").Expect(t, 200, id)
		Send(reader, "PUT kv/d?acquire="+createSession(t, reader, ""), "").Expect(t, 200, "false")
		Send(reader, "PUT kv/d?release="+id, "").Expect(t, 200, "true")
	})
}

func TestLeaderKilled(t *testing.T) {
	c, leader, followers := start(t)
	s := followers[0]
	lock := Value(s.Client.LockOpts(&api.LockOptions{
		Key: "renewed", SessionTTL: "10s", MonitorRetries: 10,
	})).Must(t)
	lost := Value(lock.Lock(nil)).Must(t)
	renewed := get(t, s, "renewed")
	abandoned := hold(t, s, "abandoned", `{"TTL":"10s"}`)
	ofLeader := hold(t, leader, "of-leader", "")
	delayed := hold(t, s, "delayed", `{"LockDelay":"60s"}`)
	Send(s, "PUT session/destroy/"+delayed, "").Expect(t, 200, "true")
	indexBefore := Send(s, "GET kv/?recurse", "").Index(t)

	killedAt := time.Now()
	leader.Kill()

	t.Run("writes fail with 500 until they resume", func(t *testing.T) {
		Eventually(t, electionTimeout, func() bool {
			response := Send(s, "PUT kv/after", "1")
			if response.Status != 200 {
				response.Expect(t, 500, "")
			}
			return response.Body == "true"
		})
		t.Logf("writes resumed after %v", time.Since(killedAt))
	})
	t.Run("indexes keep increasing", func(t *testing.T) {
		Above(t, get(t, s, "after").ModifyIndex, indexBefore)
		Above(t, Send(s, "GET kv/?recurse", "").Index(t), indexBefore)
	})
	t.Run("sessions survive", func(t *testing.T) {
		Send(s, "GET session/info/"+abandoned, "").Expect(t, 200, abandoned)
	})
	t.Run("a lock-delay continues", func(t *testing.T) {
		Send(s, "PUT kv/delayed?acquire="+createSession(t, s, ""), "").Expect(t, 200, "false")
	})
	t.Run("the new leader restarts and enforces a TTL", func(t *testing.T) {
		Eventually(t, 45*time.Second, func() bool { return get(t, s, "abandoned").Session == "" })
		if elapsed := time.Since(killedAt); elapsed < 20*time.Second {
			t.Fatalf("the session expired %v after the kill, want at least twice its TTL", elapsed)
		}
	})
	t.Run("a renewed lock with MonitorRetries stays held", func(t *testing.T) {
		StaysBlocked(t, lost, time.Second)
		Equal(t, get(t, followers[1], "renewed"), renewed)
		Equal(t, lock.Unlock(), nil)
		Receive(t, lost, Promptly)
	})
	t.Run("the killed server's sessions end only on Consul", func(t *testing.T) {
		if c.IsConsul {
			Eventually(t, time.Minute, func() bool { return get(t, s, "of-leader").Session == "" })
		} else {
			Equal(t, get(t, s, "of-leader").Session, ofLeader)
		}
	})
	t.Run("the killed server rejoins", func(t *testing.T) {
		Equal(t, leader.Start(), nil)
		Equal(t, c.WaitUntilReady(), nil)
		waitForReplica(t, leader, "after")
	})
}

func TestQuorumLost(t *testing.T) {
	c, leader, followers := start(t)
	survivor := followers[0]
	id := hold(t, survivor, "a", `{"TTL":"600s","NodeChecks":[]}`)
	before := get(t, survivor, "a")
	waitForReplica(t, survivor, "a")
	followers[1].Kill()
	index := before.ModifyIndex
	waiters := map[string]<-chan Response{
		"a blocking query":            Block(t, survivor, "GET kv/a", index),
		"a consistent blocking query": Block(t, survivor, "GET kv/a?consistent", index),
	}
	staleWaiter := Block(t, survivor, "GET kv/a?stale", index)

	leader.Kill()

	t.Run("the leader is reported as empty", func(t *testing.T) {
		Eventually(t, electionTimeout, func() bool {
			return Decode[string](t, Send(survivor, "GET status/leader", "")) == ""
		})
	})
	for name, request := range map[string]string{
		"a write": "PUT kv/b", "a read": "GET kv/a", "a consistent read": "GET kv/a?consistent",
		"a renewal": "PUT session/renew/" + id,
	} {
		waiters[name] = Background(func() Response { return Send(survivor, request, "") })
	}
	for name, waiter := range waiters {
		t.Run(name+" fails with 500", func(t *testing.T) {
			Receive(t, waiter, 20*time.Second).Expect(t, 500, "")
		})
	}
	t.Run("a stale read succeeds without a known leader", func(t *testing.T) {
		response := Send(survivor, "GET kv/a?stale", "").Expect(t, 200, id)
		Equal(t, response.Header.Get("X-Consul-KnownLeader"), "false")
	})
	t.Run("a stale blocking query keeps waiting", func(t *testing.T) {
		StaysBlocked(t, staleWaiter, 100*time.Millisecond)
	})
	t.Run("locks are intact after the quorum returns", func(t *testing.T) {
		Equal(t, leader.Start(), nil)
		Equal(t, followers[1].Start(), nil)
		Equal(t, c.WaitUntilReady(), nil)
		for _, s := range c.Servers {
			Equal(t, get(t, s, "a"), before)
		}
		Send(leader, "PUT kv/a?release="+id, "").Expect(t, 200, "true")
	})
}
