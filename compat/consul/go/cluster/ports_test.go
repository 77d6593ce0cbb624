package cluster

import (
	"sync"
	"testing"
)

func TestConcurrentClustersGetDistinctPorts(t *testing.T) {
	var taken sync.Map
	var clusters sync.WaitGroup
	for range 200 {
		clusters.Go(func() {
			ports, err := freePorts(9)
			if err != nil {
				t.Error(err)
			}
			for _, port := range ports {
				if _, isRepeated := taken.LoadOrStore(port, true); isRepeated {
					t.Errorf("two clusters got port %d", port)
				}
			}
		})
	}
	clusters.Wait()
}
