package main

import (
	"fmt"

	"github.com/hashicorp/consul/api"

	"lockkeeper/bench/driver"
)

// external measures KV.Acquire and KV.Release, Consul's fastest way to lock, for the service comparison.
// HTTP/1.1 has no multiplexing, so each worker has its own connection.
func external(options driver.Options) {
	options.Run(func(worker int) driver.Worker {
		client := connect(options.Endpoint(worker))
		session, _, err := client.Session().CreateNoChecks(&api.SessionEntry{TTL: "5m"}, nil)
		driver.Check(err)
		return driver.Worker{
			Acquire: func(name string) (func() error, error) {
				kv, pair := client.KV(), &api.KVPair{Key: name, Session: session}
				return func() error { return write(kv.Release, pair) }, write(kv.Acquire, pair)
			},
			Close: func() error {
				_, err := client.Session().Destroy(session, nil)
				return err
			},
		}
	})
}

// locks measures api.Lock, which waits for a busy lock. Each worker keeps one session.
func locks(options driver.Options) {
	options.Run(func(worker int) driver.Worker {
		client := connect(options.Endpoint(worker))
		session, _, err := client.Session().CreateNoChecks(&api.SessionEntry{TTL: "5m"}, nil)
		driver.Check(err)
		return driver.Worker{
			Acquire: func(name string) (func() error, error) {
				lock := driver.Must(client.LockOpts(&api.LockOptions{Key: name, Session: session}))
				_, err := lock.Lock(nil)
				return lock.Unlock, err
			},
			Close: func() error {
				_, err := client.Session().Destroy(session, nil)
				return err
			},
		}
	})
}

func write(call func(*api.KVPair, *api.WriteOptions) (bool, *api.WriteMeta, error), pair *api.KVPair) error {
	isDone, _, err := call(pair, nil)
	if err == nil && !isDone {
		return fmt.Errorf("cannot acquire or release %s", pair.Key)
	}
	return err
}
