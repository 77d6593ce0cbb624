// Package driver runs one measurement against servers that are already running.
// The etcd, Consul and Redis load generators share it, so that they count in the same way.
package driver

import (
	"flag"
	"fmt"
	"log"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const warmUp = time.Second

// Options describes a measurement.
type Options struct {
	Endpoints            []string
	Workers, Connections int
	// IsContended makes all workers use the same lock.
	IsContended bool
	// IsOnce selects run-once jobs, each with a new name, instead of locks.
	IsOnce bool
	// IsReplay selects reads of one completed job.
	IsReplay bool

	duration time.Duration
	hold     int
}

// Worker has one session.
type Worker struct {
	// Acquire returns when the worker holds the lock.
	Acquire func(name string) (release func() error, err error)
	// Close ends the session, so that it does not expire during a later measurement.
	Close func() error
}

// Call returns a worker whose operation is a single call.
func Call(call func(name string) error) Worker {
	nothing := func() error { return nil }
	acquire := func(name string) (func() error, error) { return nothing, call(name) }
	return Worker{Acquire: acquire, Close: nothing}
}

// Parse exits if the arguments are invalid.
func Parse(arguments []string) (o Options) {
	flags := flag.NewFlagSet("external", flag.ExitOnError)
	ports := flags.String("ports", "", "the servers' ports on 127.0.0.1, separated by commas")
	flags.IntVar(&o.Workers, "workers", 1, "the number of workers")
	flags.IntVar(&o.Connections, "connections", 1, "the number of connections, if workers can share them")
	contended := flags.Int("contended", 0, "1 if all workers use the same lock")
	once := flags.Int("once", 0, "1 to measure run-once jobs instead of locks")
	replay := flags.Int("replay", 0, "1 to measure replays of a completed job")
	seconds := flags.Int("seconds", 3, "the measured time")
	flags.IntVar(&o.hold, "hold", 0, "only acquire this many locks, and leave them held")
	Check(flags.Parse(arguments))
	if *ports == "" || min(o.Workers, o.Connections, *seconds) < 1 {
		log.Fatal("-ports is required, and -workers, -connections and -seconds must be positive")
	}
	for port := range strings.SplitSeq(*ports, ",") {
		o.Endpoints = append(o.Endpoints, "127.0.0.1:"+port)
	}
	o.IsContended, o.duration = *contended == 1, time.Duration(*seconds)*time.Second
	o.IsOnce, o.IsReplay = *once == 1, *replay == 1
	return o
}

// Endpoint distributes connections over the servers.
func (o Options) Endpoint(connection int) string {
	return o.Endpoints[connection%len(o.Endpoints)]
}

// Run prints the acquire-release pairs per second. Any error ends the process.
func (o Options) Run(open func(worker int) Worker) {
	workers := make([]Worker, o.Workers)
	o.each(func(i int) { workers[i] = open(i) })
	if o.hold > 0 {
		o.each(func(i int) {
			for lock := i; lock < o.hold; lock += o.Workers {
				Must(workers[i].Acquire(fmt.Sprintf("bench/hold/%013d", lock)))
			}
		})
		return
	}
	var pairs atomic.Int64
	begin := time.Now().Add(warmUp)
	o.each(func(i int) {
		name := fmt.Sprintf("bench/pair/%013d", i)
		if o.IsContended {
			name = "bench/shared"
		}
		for job := 0; time.Since(begin) < o.duration; job++ {
			if o.IsOnce {
				name = fmt.Sprintf("bench/once/%016x%04x%012x", begin.UnixNano(), i, job)
			}
			release := Must(workers[i].Acquire(name))
			Check(release())
			if elapsed := time.Since(begin); elapsed >= 0 && elapsed < o.duration {
				pairs.Add(1)
			}
		}
	})
	o.each(func(i int) { Check(workers[i].Close()) })
	fmt.Println(float64(pairs.Load()) / o.duration.Seconds())
}

func (o Options) each(work func(worker int)) {
	var group sync.WaitGroup
	for worker := range o.Workers {
		group.Go(func() { work(worker) })
	}
	group.Wait()
}

// Check ends the process if there is an error.
func Check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// Must returns the value, or ends the process if there is an error.
func Must[T any](value T, err error) T {
	Check(err)
	return value
}
