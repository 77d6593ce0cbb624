package driver

import (
	"bufio"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"time"
)

// Permits is the size of a semaphore.
const Permits = 4

// Request is one measurement of the matrix. See bench/README.md.
type Request struct {
	Feature, Prefix string
	Workers, Size   int
}

// Operation is what one worker repeats.
type Operation func() error

// Name returns a lock or key under the prefix.
func (r Request) Name(number int) string { return fmt.Sprintf("%s/%d", r.Prefix, number) }

// Names returns the names of a set or a listing.
func (r Request) Names() (names []string) {
	for number := range r.Size {
		names = append(names, r.Name(number))
	}
	return names
}

// Result returns the value that a replay reads.
func (r Request) Result() string { return strings.Repeat("x", r.Size) }

// Expect fails unless a response is complete.
func (r Request) Expect(count int) error {
	if count != r.Size {
		return fmt.Errorf("%s has the size %d instead of %d", r.Prefix, count, r.Size)
	}
	return nil
}

// Fill concurrently stores each name of a listing.
func (r Request) Fill(store func(name string) error) {
	const workers = 64
	Options{Workers: workers}.each(func(worker int) {
		for number := worker; number < r.Size; number += workers {
			Check(store(r.Name(number)))
		}
	})
}

// Hosts returns the addresses in a URL.
func Hosts(url string) []string {
	_, hosts, _ := strings.Cut(url, "://")
	return strings.Split(hosts, ",")
}

// Serve handles requests until the standard input ends.
func Serve(prepare func(r Request, worker int) Operation, fill func(r Request)) {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var r Request
		var command string
		var seconds float64
		Must(fmt.Sscan(lines.Text(), &command, &r.Feature, &r.Workers, &r.Size, &r.Prefix, &seconds))
		if command == "fill" {
			fill(r)
			fmt.Println()
			continue
		}
		operations := make([]Operation, r.Workers)
		for worker := range operations {
			operations[worker] = prepare(r, worker)
		}
		var count atomic.Int64
		start := time.Now()
		Options{Workers: r.Workers}.each(func(worker int) {
			for time.Since(start).Seconds() < seconds {
				Check(operations[worker]())
				count.Add(1)
			}
		})
		fmt.Println(count.Load(), time.Since(start).Seconds())
	}
}
