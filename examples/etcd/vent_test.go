package vent

import (
	"fmt"
	"os"
	"strconv"
	"sync"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func connect(t *testing.T) *clientv3.Client {
	endpoint := os.Getenv("ENDPOINT")
	if endpoint == "" {
		t.Fatal("ENDPOINT must name a server: run.sh starts one")
	}
	etcd := must(clientv3.NewFromURL(endpoint))
	t.Cleanup(func() { etcd.Close() })
	return etcd
}

// countUnder lets workers read, raise and write a counter under a lock, which ends with their sessions.
func countUnder(t *testing.T, lock func(*concurrency.Session)) {
	const workers = 20
	ctx, etcd := t.Context(), connect(t)
	read := func() int { return must(strconv.Atoi(string(must(etcd.Get(ctx, "count")).Kvs[0].Value))) }
	must(etcd.Put(ctx, "count", "0"))
	var group sync.WaitGroup
	for range workers {
		group.Go(func() {
			session := must(concurrency.NewSession(etcd))
			defer session.Close()
			lock(session)
			must(etcd.Put(ctx, "count", fmt.Sprint(read()+1)))
		})
	}
	group.Wait()
	if count := read(); count != workers {
		t.Fatalf("%d workers have counted to %d", workers, count)
	}
}

func TestOneKeyHasOneHolder(t *testing.T) {
	countUnder(t, func(session *concurrency.Session) {
		must(Lock(t.Context(), session.Client(), session.Lease(), "worker"))
	})
}

func TestTheMutexOfGoHasOneHolder(t *testing.T) {
	countUnder(t, func(session *concurrency.Session) { concurrency.NewLocker(session, "/mutex").Lock() })
}

func TestTheLockOfASilentHolderPassesOn(t *testing.T) {
	ctx, etcd := t.Context(), connect(t)
	first := must(Lock(ctx, etcd, must(etcd.Grant(ctx, 5)).ID, "silent"))
	if holder := must(AwaitRelease(ctx, etcd, first)); holder != "silent" {
		t.Fatalf("the last holder was %q", holder)
	}
	lease := must(etcd.Grant(ctx, 60)).ID
	defer etcd.Revoke(ctx, lease)
	if next := must(Lock(ctx, etcd, lease, "next")); next <= first {
		t.Fatalf("token %d follows %d", next, first)
	}
}
