package main

// As in an application, the workers of these generators share one client that lists all servers.

import (
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"lockkeeper"
	"lockkeeper/bench/driver"
)

func etcdClient(options driver.Options) {
	config := clientv3.Config{Endpoints: options.Endpoints, Logger: zap.NewNop()}
	client := driver.Must(clientv3.New(config))
	defer client.Close()
	options.Run(func(int) driver.Worker { return mutexWorker(client) })
}

func lockkeeperClient(options driver.Options) {
	client := driver.Must(lockkeeper.Connect("lockkeeper://" + strings.Join(options.Endpoints, ",")))
	defer client.Close()
	worker := driver.Worker{
		Acquire: func(name string) (func() error, error) {
			held, err := client.Lock(ctx, name)
			return held.Release, err
		},
		Close: func() error { return nil },
	}
	options.Run(func(int) driver.Worker { return worker })
}
