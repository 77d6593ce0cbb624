package main

import (
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"

	"lockkeeper/bench/driver"
)

// external measures concurrency.Mutex or run-once jobs for the service comparison.
func external(options driver.Options) {
	clients := make([]*clientv3.Client, options.Connections)
	for i := range clients {
		config := clientv3.Config{Endpoints: []string{options.Endpoint(i)}, Logger: zap.NewNop()}
		clients[i] = driver.Must(clientv3.New(config))
	}
	options.Run(func(worker int) driver.Worker {
		if options.IsReplay {
			return replayWorker(clients[worker%len(clients)])
		}
		if options.IsOnce {
			return onceWorker(clients[worker%len(clients)])
		}
		return mutexWorker(clients[worker%len(clients)])
	})
}

func mutexWorker(client *clientv3.Client) driver.Worker {
	session := driver.Must(concurrency.NewSession(client))
	return driver.Worker{
		Acquire: func(name string) (func() error, error) {
			mutex := concurrency.NewMutex(session, name)
			return func() error { return mutex.Unlock(ctx) }, mutex.Lock(ctx)
		},
		Close: session.Close,
	}
}

func replayWorker(client *clientv3.Client) driver.Worker {
	const key = "bench/replay"
	driver.Must(client.Put(ctx, key, "done"))
	return driver.Call(func(string) error {
		_, err := client.Get(ctx, key)
		return err
	})
}

// onceWorker runs a job with the two transactions that a user would write: one claims the key, and
// one records the completion.
func onceWorker(client *clientv3.Client) driver.Worker {
	putIf := func(key, value string, revision int64) (int64, error) {
		unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", revision)
		response, err := client.Txn(ctx).If(unchanged).Then(clientv3.OpPut(key, value)).Commit()
		if err != nil {
			return 0, err
		}
		if !response.Succeeded {
			return 0, fmt.Errorf("another worker has changed %s", key)
		}
		return response.Header.Revision, nil
	}
	return driver.Worker{
		Acquire: func(key string) (func() error, error) {
			revision, err := putIf(key, "running", 0)
			return func() error {
				_, err := putIf(key, "done", revision)
				return err
			}, err
		},
		Close: func() error { return nil },
	}
}
