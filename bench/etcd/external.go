package main

import (
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"

	"lockkeeper/bench/driver"
)

// external measures concurrency.Mutex for `make bench`.
func external(options driver.Options) {
	clients := make([]*clientv3.Client, options.Connections)
	for i := range clients {
		config := clientv3.Config{Endpoints: []string{options.Endpoint(i)}, Logger: zap.NewNop()}
		clients[i] = must(clientv3.New(config))
	}
	options.Run(func(worker int) driver.Worker {
		session := must(concurrency.NewSession(clients[worker%len(clients)]))
		return driver.Worker{
			Acquire: func(name string) (func() error, error) {
				mutex := concurrency.NewMutex(session, name)
				return func() error { return mutex.Unlock(ctx) }, mutex.Lock(ctx)
			},
			Close: session.Close,
		}
	})
}
