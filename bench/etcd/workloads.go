package main

import (
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/v3/concurrency"
)

var workloads = []struct {
	name string
	run  func(*cluster) []figure
}{
	{"go-client-1", ownClient(1)},
	{"go-client-64", ownClient(64)},
}

func together(workers int, work func(worker int)) {
	var group sync.WaitGroup
	for worker := range workers {
		group.Go(func() { work(worker) })
	}
	group.Wait()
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
