package main

import (
	"fmt"
	"net/http"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"lockkeeper"
)

// ownClient locks and unlocks a lock for each worker with the server's own Go client: Lockkeeper's
// on Lockkeeper, and concurrency.Mutex on etcd. As in an application, the workers share one client
// that lists all servers.
func ownClient(workers int) func(*cluster) []figure {
	return func(c *cluster) []figure {
		var urls []string
		for i := range serverCount {
			urls = append(urls, c.client(i).Endpoints()...)
		}
		if !isLockkeeper(urls[0]) {
			client := must(clientv3.New(clientv3.Config{Endpoints: urls, Logger: zap.NewNop()}))
			defer client.Close()
			shared := &cluster{servers: c.servers, clients: []*clientv3.Client{client}}
			return ownMutexes(workers)(shared)
		}
		hosts := strings.ReplaceAll(strings.Join(urls, ","), "http://", "")
		client := must(lockkeeper.Connect("lockkeeper://" + hosts))
		defer client.Close()
		return closedLoop(c, workers, func(worker int) {
			check(must(client.Lock(ctx, fmt.Sprint("locks/", worker))).Release())
		})
	}
}

func isLockkeeper(url string) bool {
	response := must(http.Get(url + "/api/v1/openapi.json"))
	defer response.Body.Close()
	return response.StatusCode != http.StatusNotFound
}
