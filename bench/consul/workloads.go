package main

import (
	"net/http"

	"github.com/hashicorp/consul/api"

	"lockkeeper/compat/consul/cluster"
)

// step acquires and releases a lock once.
type step func() error

type workload struct {
	name    string
	workers int
	// prepare returns the step of a worker, which has its own client and key.
	prepare func(client *api.Client, key string) (step, error)
}

var workloads = []workload{
	{detachedWorkload, 64, sessionPerLock},
}

func connect(server *cluster.Server) (*api.Client, error) {
	// A lock's monitor and session use further connections, which should not be reopened each time.
	transport := &http.Transport{MaxIdleConnsPerHost: 64}
	return api.NewClient(&api.Config{Address: server.Address, Transport: transport})
}
