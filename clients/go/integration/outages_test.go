//go:build full

package integration

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	lk "lockkeeper"
	"lockkeeper/internal/process"
)

// blackHole returns the URL of a proxy that stops responding while the flag is set.
func blackHole(t *testing.T, url string) (string, *atomic.Bool) {
	isSilent := new(atomic.Bool)
	return proxy(t, url, func(e *exchange) {
		if isSilent.Load() {
			<-e.abandoned
		} else {
			e.forward()
		}
	}), isSilent
}

func TestBlackHoledServerCostsNoLockOrQueuePosition(t *testing.T) {
	const ttl = 8 * time.Second
	server, rival := start(t, longTTL)
	url, isSilent := blackHole(t, server.URL)
	client := connect(t, url+","+address(server.URL), lk.TTL(ttl))
	lease := lock(t, client, "a")
	onWait, positions := queued()
	first := async(func() error { return client.WithLock(ctx, "a", nothing, onWait) })
	equal(t, receive(t, positions), 1)
	go rival.WithLock(ctx, "a", nothing, onWait)
	equal(t, receive(t, positions), 2)
	isSilent.Store(true)
	awaitRenewal(t, lease, time.Now().Add(2*ttl))
	is(t, lease.Release(), nil)
	is(t, receive(t, first), nil)
}

func TestOutageEndsLeasesAndLimitedWaits(t *testing.T) {
	server, rival := start(t, longTTL)
	url, isSilent := blackHole(t, server.URL)
	client := connect(t, url, lk.TTL(shortTTL))
	lease := lock(t, client, "a")
	onWait, positions := queued()
	lock(t, client, "b")
	waiter := async(func() error { return client.WithLock(ctx, "b", nothing, onWait) })
	receive(t, positions)
	isSilent.Store(true)
	limited := async(func() error { return errOf(client.Lock(ctx, "c", lk.Wait(time.Second))) })
	lock(t, rival, "a")
	is(t, lease.Release(), lk.ErrLost)
	is(t, receive(t, limited), lk.ErrUnreachable)
	isSilent.Store(false)
	is(t, receive(t, waiter), nil)
}

func TestSlowClusterMakesProgress(t *testing.T) {
	server, _ := start(t, longTTL)
	client := connect(t, proxy(t, server.URL, func(e *exchange) {
		e.forward()
		time.Sleep(3 * time.Second)
	}))
	_, err := lk.Once(ctx, client, "a", func(_ context.Context, lease *lk.Lease) (int, error) {
		awaitRenewal(t, lease, time.Now().Add(14*time.Second))
		return 1, nil
	}, lk.Wait(timeout))
	is(t, err, nil)
}

func TestJobWhoseUnseenStartExpiredRunsWithANewHandle(t *testing.T) {
	server, rival := start(t, longTTL)
	var isDown, hasBegun atomic.Bool
	client := connect(t, proxy(t, server.URL, func(e *exchange) {
		if !isDown.Load() {
			if e.forward(); e.route == "once/begin" && !hasBegun.Swap(true) {
				isDown.Store(true)
				e.fail()
			}
		}
	}), lk.TTL(shortTTL))
	job := async(func() error { return errOf(lk.Once(ctx, client, "a", returns(1, nil))) })
	eventually(t, isDown.Load)
	is(t, lock(t, rival, "a").Release(), nil)
	isDown.Store(false)
	is(t, receive(t, job), nil)
	equal(t, once(t, rival, "a", 2), 1)
}

func freeAddresses(count int) (addresses []string) {
	for range count {
		listener := must(net.Listen("tcp", "127.0.0.1:0"))
		defer listener.Close()
		addresses = append(addresses, listener.Addr().String())
	}
	return addresses
}

// startCluster starts three servers. The leader is the first one in the URL.
func startCluster(t *testing.T) (url string, leader *process.Process) {
	addresses := freeAddresses(6)
	clients, peers := addresses[:3], addresses[3:]
	members := fmt.Sprintf("1=%s,2=%s,3=%s", peers[0], peers[1], peers[2])
	var servers []*process.Process
	for i := range clients {
		servers = append(servers, process.Start(t, process.Lockkeeper("server", "--insecure",
			"--id", fmt.Sprint(i+1), "--data-dir", t.TempDir(), "--cluster", members,
			"--listen", clients[i], "--listen-peer", peers[i])))
	}
	url = "lockkeeper://" + strings.Join(clients, ",")
	var status struct{ Leader int }
	eventually(t, func() bool {
		output, _ := process.Lockkeeper("--url", url, "-o", "json", "status").Output()
		return json.Unmarshal(output, &status) == nil && status.Leader > 0
	})
	clients[0], clients[status.Leader-1] = clients[status.Leader-1], clients[0]
	return "lockkeeper://" + strings.Join(clients, ","), servers[status.Leader-1]
}

func TestOneClientKeepsAThousandLocksThroughALeaderCrash(t *testing.T) {
	url, leader := startCluster(t)
	client, leases := connect(t, url), make([]*lk.Lease, 1000)
	forEach := func(call func(i int) error) {
		var results []<-chan error
		for i := range leases {
			results = append(results, async(func() error { return call(i) }))
		}
		for _, result := range results {
			is(t, receive(t, result), nil)
		}
	}
	forEach(func(i int) (err error) {
		leases[i], err = client.Lock(ctx, fmt.Sprint(i))
		return err
	})
	leader.Kill()
	twoTTLs := time.Now().Add(20 * time.Second)
	for _, lease := range leases {
		awaitRenewal(t, lease, twoTTLs)
	}
	forEach(func(i int) error { return leases[i].Release() })
}

func TestDeniedOutcomeIsRetriedWhileTheLeaseLasts(t *testing.T) {
	server, rival := start(t, longTTL)
	var denials atomic.Int64
	client := connect(t, proxy(t, server.URL, func(e *exchange) {
		if e.status = 401; denials.Add(-1) < 0 {
			e.forward()
		}
	}), lk.TTL(shortTTL))
	run := func(key string, count int64) error {
		return errOf(lk.Once(ctx, client, key, func(context.Context, *lk.Lease) (int, error) {
			denials.Store(count)
			return 1, nil
		}))
	}
	is(t, run("a", 4), nil)
	equal(t, once(t, rival, "a", 2), 1)
	err := run("b", 1<<30)
	is(t, err, lk.ErrDenied)
	equal(t, strings.Contains(err.Error(), `the work of "b" ran`), true)
}

func TestConnectLeavesNoSession(t *testing.T) {
	server, _ := start(t, longTTL)
	var isReleased atomic.Bool
	client := must(lk.Connect(proxy(t, server.URL, func(e *exchange) {
		time.Sleep(400 * time.Millisecond)
		e.forward()
		isReleased.Store(e.route == "release")
	})))
	defer client.Close()
	equal(t, isReleased.Load(), true)
}

func TestSetKeepsItsResultIfItsReleasesGetNoResponse(t *testing.T) {
	server, _ := start(t, longTTL)
	url, isSilent := blackHole(t, server.URL)
	client := connect(t, url, lk.TTL(shortTTL))
	work := func(context.Context, map[string]*lk.Lease) error {
		isSilent.Store(true)
		return nil
	}
	is(t, client.WithLocks(ctx, []string{"a", "b", "c", "d", "e"}, work), nil)
	isSilent.Store(false)
}
