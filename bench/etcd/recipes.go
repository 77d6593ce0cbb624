package main

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"strconv"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	recipe "go.etcd.io/etcd/client/v3/experimental/recipes"
	"go.uber.org/zap"

	"lockkeeper/bench/driver"
)

// recipes is the matrix generator for etcd's Go client.
type recipes struct {
	url    string
	client *clientv3.Client
	// Mutexes that share a session do not exclude each other, so each worker has its own.
	sessions []*concurrency.Session
}

func serveRecipes(url string) {
	e := connectRecipes(url)
	defer e.close()
	driver.Serve(e.prepare, e.fill)
}

func connectRecipes(url string) *recipes {
	config := clientv3.Config{Endpoints: driver.Hosts(url), Logger: zap.NewNop()}
	if strings.HasPrefix(url, "etcds:") {
		// The benchmark's servers sign their own certificates.
		config.TLS = &tls.Config{InsecureSkipVerify: true}
	}
	return &recipes{url: url, client: driver.Must(clientv3.New(config))}
}

func (e *recipes) close() {
	defer e.client.Close()
	for _, session := range e.sessions {
		driver.Check(session.Close())
	}
}

func (e *recipes) session(worker int) *concurrency.Session {
	for len(e.sessions) <= worker {
		e.sessions = append(e.sessions, driver.Must(concurrency.NewSession(e.client)))
	}
	return e.sessions[worker]
}

func (e *recipes) prepare(r driver.Request, worker int) driver.Operation {
	switch r.Feature {
	case "connects":
		return func() error {
			fresh := connectRecipes(e.url)
			defer fresh.close()
			return fresh.locks(0, r.Name(worker))()
		}
	case "locks":
		return e.locks(worker, r.Name(worker))
	case "handovers":
		return e.locks(worker, r.Prefix)
	case "readers":
		mutex := recipe.NewRWMutex(e.session(worker), r.Prefix)
		return func() error { return errors.Join(mutex.RLock(), mutex.RUnlock()) }
	case "sets":
		return e.locks(worker, r.Names()...)
	case "jobs":
		job := onceWorker(e.client)
		return func() error { return driver.Must(job.Acquire(r.Prefix + "/" + rand.Text()))() }
	case "replays":
		driver.Must(e.client.Put(ctx, r.Prefix, r.Result()))
		return func() error { return r.Expect(len(e.get(r.Prefix).Kvs[0].Value)) }
	case "listings":
		return func() error { return r.Expect(len(e.get(r.Prefix+"/", clientv3.WithPrefix()).Kvs)) }
	case "history":
		start := driver.Must(strconv.ParseInt(string(e.get(r.Prefix).Kvs[0].Value), 10, 64))
		return func() error { return e.readHistory(r, start) }
	}
	return nil
}

func (e *recipes) get(key string, options ...clientv3.OpOption) *clientv3.GetResponse {
	return driver.Must(e.client.Get(ctx, key, options...))
}

func (e *recipes) locks(worker int, names ...string) driver.Operation {
	var mutexes []*concurrency.Mutex
	for _, name := range names {
		mutexes = append(mutexes, concurrency.NewMutex(e.session(worker), name))
	}
	return func() (err error) {
		for _, mutex := range mutexes {
			err = errors.Join(err, mutex.Lock(ctx))
		}
		for _, mutex := range mutexes {
			err = errors.Join(err, mutex.Unlock(ctx))
		}
		return err
	}
}

// readHistory receives the put and the deletion of each past hold.
func (e *recipes) readHistory(r driver.Request, start int64) error {
	watching, cancel := context.WithCancel(ctx)
	defer cancel()
	events := 0
	for response := range e.client.Watch(watching, r.Prefix+"/", clientv3.WithPrefix(), clientv3.WithRev(start)) {
		if events += len(response.Events); events >= 2*r.Size {
			break
		}
	}
	return r.Expect(events / 2)
}

func (e *recipes) fill(r driver.Request) {
	if r.Feature == "listings" {
		lease := e.session(0).Lease()
		r.Fill(func(name string) error {
			_, err := e.client.Put(ctx, fmt.Sprintf("%s/%x", name, lease), "", clientv3.WithLease(lease))
			return err
		})
		return
	}
	// The key without a slash has the revision at which the history starts.
	driver.Must(e.client.Put(ctx, r.Prefix, fmt.Sprint(e.get(r.Prefix).Header.Revision+1)))
	for range r.Size {
		driver.Check(e.locks(0, r.Prefix)())
	}
}
