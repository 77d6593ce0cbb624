// Benchmarks Consul API servers with the Go client. Each run starts three durable servers, and the
// runs of the programs are interleaved. `make consul-load` runs it.
//
//	load [-run REGEXP] [-runs N] [-duration D] [-warm-up D] PROGRAM...
package main

import (
	"flag"
	"fmt"
	"log"
	"path/filepath"
	"regexp"
	"runtime/debug"
	"slices"
	"time"

	"lockkeeper/bench/driver"
	"lockkeeper/compat/consul/cluster"
)

var (
	chosen   = flag.String("run", ".", "a regular expression that selects the workloads")
	runs     = flag.Int("runs", 5, "the number of runs of each workload and program")
	duration = flag.Duration("duration", 10*time.Second, "the measured time of each run")
	warmUp   = flag.Duration("warm-up", time.Second, "the time before the measurement starts")
)

func main() {
	log.SetFlags(0)
	flag.Parse()
	programs := flag.Args()
	pattern, err := regexp.Compile(*chosen)
	if err != nil {
		log.Fatalf("invalid -run: %v", err)
	}
	if len(programs) == 0 || *runs < 1 || *duration <= 0 {
		log.Fatal("usage: load [-run REGEXP] [-runs N] [-duration D] [-warm-up D] PROGRAM...")
	}
	// The load generator shares the machine with the servers.
	debug.SetGCPercent(800)
	if flag.Arg(0) == "external" {
		external(driver.Parse(flag.Args()[1:]))
		return
	}

	fmt.Printf("%-48s", "median (minimum-maximum)")
	for _, program := range programs {
		fmt.Printf("%28s", filepath.Base(program))
	}
	fmt.Printf("%14s\n", "last / first")
	for _, w := range workloads {
		if !pattern.MatchString(w.name) {
			continue
		}
		results := make([][][]figure, len(programs))
		for range *runs {
			for i, program := range programs {
				figures, err := runOnce(program, w)
				if err != nil {
					log.Fatalf("%s failed on %s: %v", w.name, program, err)
				}
				results[i] = append(results[i], figures)
			}
		}
		report(w.name, results)
	}
}

func runOnce(program string, w workload) (figures []figure, err error) {
	c, err := cluster.Start(program, 3)
	if err != nil {
		return nil, err
	}
	defer func() { c.Close(err != nil) }()
	steps := make([]step, w.workers)
	for worker := range steps {
		server, key := c.Servers[worker%len(c.Servers)], fmt.Sprint("locks/", worker)
		if w.name == detachedWorkload && !c.IsConsul {
			steps[worker] = detachedLock(server, key)
			continue
		}
		client, err := connect(server)
		if err != nil {
			return nil, err
		}
		if steps[worker], err = w.prepare(client, key); err != nil {
			return nil, err
		}
	}
	return measure(c, steps)
}

// report prints a row for each figure. The results are indexed by program, and then by run.
func report(workload string, results [][][]figure) {
	for row, first := range results[0][0] {
		fmt.Printf("%-48s", workload+": "+first.name)
		var medians []float64
		for _, ofProgram := range results {
			var values []float64
			for _, run := range ofProgram {
				values = append(values, run[row].value)
			}
			slices.Sort(values)
			last := len(values) - 1
			median := (values[last/2] + values[len(values)/2]) / 2
			medians = append(medians, median)
			fmt.Printf("%28s", fmt.Sprintf("%.1f (%.1f-%.1f)", median, values[0], values[last]))
		}
		fmt.Printf("%14.2f\n", medians[len(medians)-1]/medians[0])
	}
}
