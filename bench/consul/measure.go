package main

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"lockkeeper/compat/consul/cluster"
)

// figure is one result of a run.
type figure struct {
	name  string
	value float64
}

// measure repeats each step in its own goroutine. It counts the steps that end between the
// warm-up and the end of the run.
func measure(c *cluster.Cluster, steps []step) ([]figure, error) {
	start := time.Now().Add(*warmUp)
	end := start.Add(*duration)
	latencies := make([][]time.Duration, len(steps))
	failures := make([]error, len(steps))
	var group sync.WaitGroup
	for worker, step := range steps {
		group.Go(func() {
			for begun := time.Now(); begun.Before(end) && failures[worker] == nil; {
				failures[worker] = step()
				ended := time.Now()
				if ended.After(start) && ended.Before(end) {
					latencies[worker] = append(latencies[worker], ended.Sub(begun))
				}
				begun = ended
			}
		})
	}
	time.Sleep(time.Until(start))
	before, beforeErr := sampleCPU(c)
	time.Sleep(time.Until(end))
	after, afterErr := sampleCPU(c)
	group.Wait()
	if err := errors.Join(cmp.Or(failures...), beforeErr, afterErr); err != nil {
		return nil, err
	}

	all := slices.Concat(latencies...)
	if len(all) == 0 {
		return nil, errors.New("no lock was acquired: increase -duration")
	}
	slices.Sort(all)
	count := float64(len(all))
	return []figure{
		{"pairs per second", count / duration.Seconds()},
		{"p99 latency, ms", all[len(all)*99/100].Seconds() * 1000},
		{"server CPU per pair, µs", (after.servers - before.servers) / count},
		{"client CPU per pair, µs", (after.client - before.client) / count},
	}, nil
}

// cpuTimes is user plus system time, in microseconds.
type cpuTimes struct{ servers, client float64 }

func sampleCPU(c *cluster.Cluster) (times cpuTimes, err error) {
	for _, server := range c.Servers {
		micros, err := cpuMicros(server.PID())
		if err != nil {
			return times, err
		}
		times.servers += micros
	}
	times.client, err = cpuMicros(os.Getpid())
	return times, err
}

// cpuMicros adds the fields 14 and 15 of /proc/PID/stat, which count ticks of 10 ms.
func cpuMicros(pid int) (float64, error) {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return 0, err
	}
	fromField3 := strings.Fields(string(stat[strings.LastIndex(string(stat), ")")+1:]))
	var user, system float64
	_, err = fmt.Sscan(fromField3[14-3]+" "+fromField3[15-3], &user, &system)
	return (user + system) * 10_000, err
}
