package main

// As in an application, the workers of these generators share one client that lists all servers.

import (
	"context"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"lockkeeper"
	"lockkeeper/bench/driver"
)

const replayKey = "bench/replay"

func etcdClient(options driver.Options) {
	config := clientv3.Config{Endpoints: options.Endpoints, Logger: zap.NewNop()}
	client := driver.Must(clientv3.New(config))
	defer client.Close()
	driver.Must(client.Put(ctx, replayKey, "done"))
	options.Run(func(int) driver.Worker {
		switch {
		case options.IsOnce:
			return onceWorker(client)
		case options.IsReplay:
			return driver.Call(func(string) error {
				_, err := client.Get(ctx, replayKey)
				return err
			})
		}
		return mutexWorker(client)
	})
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
	if options.IsOnce || options.IsReplay {
		work := func(context.Context, *lockkeeper.Lease) (string, error) { return "done", nil }
		worker = driver.Call(func(key string) error {
			if options.IsReplay {
				key = replayKey
			}
			_, err := lockkeeper.Once(ctx, client, key, work)
			return err
		})
	}
	options.Run(func(int) driver.Worker { return worker })
}
