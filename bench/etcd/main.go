// Measures servers of etcd's API with Go's client: each workload on a new cluster of each program, in
// turn. `make etcd-load` runs it.
//
//	load [-run REGEXP] [-runs N] [-duration D] PROGRAM...
package main

import (
	"context"
	"flag"
	"fmt"
	"path/filepath"
	"regexp"
	"runtime/debug"
	"slices"
	"strconv"
	"time"

	"lockkeeper/bench/driver"
)

var (
	ctx      = context.Background()
	chosen   = flag.String("run", ".", "the workloads to run")
	runs     = flag.Int("runs", 1, "runs of each workload; the median is printed")
	duration = flag.Duration("duration", 5*time.Second, "of each timed workload")
)

// figure is one result of a workload.
type figure struct {
	name  string
	value float64
}

func main() {
	flag.Parse()
	// The load shares the machine with the servers.
	debug.SetGCPercent(800)
	switch flag.Arg(0) {
	case "external":
		external(driver.Parse(flag.Args()[1:]))
	case "hold":
		hold(flag.Arg(1), flag.Arg(2), must(strconv.Atoi(flag.Arg(3))))
	case "probe":
		probe(flag.Arg(1), must(strconv.Atoi(flag.Arg(2))))
	default:
		compare(flag.Args())
	}
}

func compare(programs []string) {
	fmt.Printf("%-64s", "")
	for _, program := range programs {
		fmt.Printf("%12s", filepath.Base(program))
	}
	fmt.Printf("%14s\n", "last / first")
	for _, workload := range workloads {
		if !regexp.MustCompile(*chosen).MatchString(workload.name) {
			continue
		}
		results := make([][][]figure, len(programs))
		for range *runs {
			for i, program := range programs {
				results[i] = append(results[i], measure(program, workload.run))
			}
		}
		report(workload.name, results)
	}
}

func measure(program string, run func(*cluster) []figure) []figure {
	c := startCluster(program)
	defer c.stop()
	return run(c)
}

// report prints a row for each figure; results are by program, then by run.
func report(workload string, results [][][]figure) {
	for row, first := range results[0][0] {
		fmt.Printf("%-64s", workload+": "+first.name)
		var medians []float64
		for _, ofProgram := range results {
			var values []float64
			for _, run := range ofProgram {
				values = append(values, run[row].value)
			}
			medians = append(medians, median(values))
			fmt.Printf("%12.1f", median(values))
		}
		fmt.Printf("%14.2f\n", medians[len(medians)-1]/medians[0])
	}
}

func median(values []float64) float64 {
	slices.Sort(values)
	return values[len(values)/2]
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
