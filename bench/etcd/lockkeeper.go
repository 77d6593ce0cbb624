package main

import (
	"context"
	"crypto/rand"

	"lockkeeper"
	"lockkeeper/bench/driver"
)

// serveLockkeeper is the matrix generator for Lockkeeper's Go client.
func serveLockkeeper(url string) {
	client := driver.Must(lockkeeper.Connect(url))
	defer client.Close()
	nothing := func(context.Context, *lockkeeper.Lease) error { return nil }
	lock := func(name string, options ...lockkeeper.LockOption) driver.Operation {
		return func() error { return client.WithLock(ctx, name, nothing, options...) }
	}
	firstLock := func(name string) error {
		client := driver.Must(lockkeeper.Connect(url))
		defer client.Close()
		return client.WithLock(ctx, name, nothing)
	}
	once := func(key, result string) error {
		work := func(context.Context, *lockkeeper.Lease) (string, error) { return result, nil }
		_, err := lockkeeper.Once(ctx, client, key, work)
		return err
	}
	driver.Serve(func(r driver.Request, worker int) driver.Operation {
		names, result := r.Names(), r.Result()
		idle := func(context.Context, map[string]*lockkeeper.Lease) error { return nil }
		return map[string]driver.Operation{
			"connects":   func() error { return firstLock(r.Name(worker)) },
			"locks":      lock(r.Name(worker)),
			"handovers":  lock(r.Prefix),
			"readers":    lock(r.Prefix, lockkeeper.Shared()),
			"semaphores": lock(r.Prefix, lockkeeper.Permits(1, driver.Permits)),
			"sets":       func() error { return client.WithLocks(ctx, names, idle) },
			"jobs":       func() error { return once(r.Prefix+"/"+rand.Text(), "done") },
			"replays":    func() error { return once(r.Prefix, result) },
		}[r.Feature]
	}, nil)
}
