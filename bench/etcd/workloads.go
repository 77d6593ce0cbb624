package main

import (
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

var workloads = []struct {
	name string
	run  func(*cluster) []figure
}{
	{"mutex-1", ownMutexes(1)},
	{"mutex-64", ownMutexes(64)},
	{"mutex-1024", ownMutexes(1024)},
	{"go-client-1", ownClient(1)},
	{"go-client-64", ownClient(64)},
	{"hand-over-64", handOver(64)},
	{"hand-over-1024", handOver(1024)},
	{"renew-1", renewals},
	{"put-64", puts(64)},
	{"put-1024", puts(1024)},
	{"watchers", watchers},
	{"keys", manyKeys},
}

var value = strings.Repeat("v", 100)

func together(workers int, work func(worker int)) {
	var group sync.WaitGroup
	for worker := range workers {
		group.Go(func() { work(worker) })
	}
	group.Wait()
}

func millisSince(begun time.Time) float64 {
	return time.Since(begun).Seconds() * 1000
}

// closedLoop lets each worker repeat a step for the duration, and returns the rate and the cost.
func closedLoop(c *cluster, workers int, step func(worker int)) []figure {
	var steps atomic.Int64
	servers, own, begun := c.sum(processorMicros), processorMicros(os.Getpid()), time.Now()
	together(workers, func(worker int) {
		for time.Since(begun) < *duration {
			step(worker)
			steps.Add(1)
		}
	})
	count := float64(steps.Load())
	return []figure{
		{"a second", count / time.Since(begun).Seconds()},
		{"processor of the servers for each, µs", (c.sum(processorMicros) - servers) / count},
		{"processor of the load for each, µs", (processorMicros(os.Getpid()) - own) / count},
	}
}

// mutexes gives each worker a session and a mutex.
func mutexes(c *cluster, workers int, name func(worker int) string) []*concurrency.Mutex {
	all := make([]*concurrency.Mutex, workers)
	together(workers, func(worker int) {
		all[worker] = concurrency.NewMutex(must(concurrency.NewSession(c.client(worker))), name(worker))
	})
	return all
}

// ownMutexes locks and unlocks a mutex for each worker.
func ownMutexes(workers int) func(*cluster) []figure {
	return func(c *cluster) []figure {
		all := mutexes(c, workers, func(worker int) string { return fmt.Sprint("/locks/", worker) })
		return closedLoop(c, workers, func(worker int) {
			check(all[worker].Lock(ctx))
			check(all[worker].Unlock(ctx))
		})
	}
}

// handOver lets all workers queue for one mutex, and checks that its holders come in order.
func handOver(workers int) func(*cluster) []figure {
	return func(c *cluster) []figure {
		all := mutexes(c, workers, func(int) string { return "/locks/one" })
		var token atomic.Int64
		return closedLoop(c, workers, func(worker int) {
			check(all[worker].Lock(ctx))
			if own := all[worker].Header().Revision; token.Swap(own) >= own {
				panic("a holder's revision is not above that of the holder before")
			}
			check(all[worker].Unlock(ctx))
		})
	}
}

func puts(workers int) func(*cluster) []figure {
	return func(c *cluster) []figure {
		return closedLoop(c, workers, func(worker int) {
			must(c.client(worker).Put(ctx, fmt.Sprint("/keys/", worker), value))
		})
	}
}

// renewals renews one lease and waits for each response, and then does the same with puts.
func renewals(c *cluster) []figure {
	client := c.client(0)
	lease := must(client.Grant(ctx, 60)).ID
	rate := closedLoop(c, 1, func(int) { must(client.KeepAliveOnce(ctx, lease)) })[0].value
	return []figure{
		{"a second", rate},
		{"time of a renewal, % of a put", 100 * puts(1)(c)[0].value / rate},
	}
}

// watchers changes a key that 10,000 watch, and then keys that none of them does.
func watchers(c *cluster) []figure {
	const count, rounds = 10_000, 21
	var created, told sync.WaitGroup
	created.Add(count)
	go together(count, func(worker int) {
		answers := c.client(worker).Watch(ctx, "/watched", clientv3.WithCreatedNotify())
		<-answers
		created.Done()
		for answer := range answers {
			told.Add(-len(answer.Events))
		}
	})
	created.Wait()
	var times []float64
	for range rounds {
		told.Add(count)
		begun := time.Now()
		must(c.client(0).Put(ctx, "/watched", value))
		told.Wait()
		times = append(times, millisSince(begun))
	}
	return []figure{
		{"from a put until all are told, ms", median(times)},
		{"other puts a second, 64 workers", puts(64)(c)[0].value},
	}
}

// manyKeys writes keys of 24 bytes twice, compacts them, and takes a snapshot.
func manyKeys(c *cluster) []figure {
	before, begun := c.sum(residentBytes), time.Now()
	fill(c, 16)
	rate := float64(*keyCount) / time.Since(begun).Seconds()
	bytes := (c.sum(residentBytes) - before) / serverCount / float64(*keyCount)
	client := c.client(0)
	return []figure{
		{"written a second", rate},
		{"resident bytes for each, on one server", bytes},
		// The servers take their own snapshots as their logs grow.
		{"longest put while all are written again, ms", longestPut(c, func() { fill(c, 1) })},
		{"longest put during a compaction, ms", longestPut(c, func() {
			revision := must(client.Get(ctx, "any")).Header.Revision
			must(client.Compact(ctx, revision, clientv3.WithCompactPhysical()))
		})},
		{"longest put during `snapshot save`, ms", longestPut(c, func() {
			must(io.Copy(io.Discard, must(client.SnapshotWithVersion(ctx)).Snapshot))
		})},
	}
}

func fill(c *cluster, workers int) {
	const batch = 100
	together(workers, func(worker int) {
		for first := worker * batch; first < *keyCount; first += workers * batch {
			var ops []clientv3.Op
			for key := first; key < min(first+batch, *keyCount); key++ {
				ops = append(ops, clientv3.OpPut(fmt.Sprintf("/keys/%018d", key), value))
			}
			must(c.client(worker).Txn(ctx).Then(ops...).Commit())
		}
	})
}

// longestPut returns the milliseconds of the slowest put of another connection during some work.
func longestPut(c *cluster, work func()) (longest float64) {
	var isDone atomic.Bool
	go func() {
		work()
		isDone.Store(true)
	}()
	for !isDone.Load() {
		begun := time.Now()
		must(c.client(serverCount).Put(ctx, "/beside", value))
		longest = max(longest, millisSince(begun))
		time.Sleep(2 * time.Millisecond)
	}
	return longest
}
