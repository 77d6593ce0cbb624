package cluster

import (
	"fmt"
	"math/rand/v2"
	"net"
	"sync/atomic"
)

// The ports are below the ephemeral range, in which a client could occupy a stopped server's port.
const (
	firstPort = 20_000
	portCount = 32_768 - firstPort
)

// A port is unbound until its server starts, and while that server is stopped. All clusters of a
// process therefore share one sequence. Its random start separates processes.
var (
	portOffset = rand.Int64N(portCount)
	portsTried atomic.Int64
)

// freePorts returns unbound ports. It repeats none until it has tried the whole range.
func freePorts(count int) (ports []int, err error) {
	for range portCount {
		port := firstPort + int((portOffset+portsTried.Add(1))%portCount)
		var listener net.Listener
		if listener, err = net.Listen("tcp", loopback(port)); err != nil {
			continue
		}
		_ = listener.Close()
		if ports = append(ports, port); len(ports) == count {
			return ports, nil
		}
	}
	return nil, fmt.Errorf("cannot find %d free ports: %w", count, err)
}
