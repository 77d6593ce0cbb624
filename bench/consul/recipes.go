package main

import (
	"crypto/rand"
	"errors"
	"net/http"

	"github.com/hashicorp/consul/api"

	"lockkeeper/bench/driver"
)

// recipes is the matrix generator for Consul's Go client.
type recipes struct {
	client   *api.Client
	sessions []string
}

func serveRecipes(url string) {
	transport := &http.Transport{MaxIdleConnsPerHost: 1_000}
	config := &api.Config{Address: driver.Hosts(url)[0], Transport: transport}
	c := &recipes{client: driver.Must(api.NewClient(config))}
	driver.Serve(c.prepare, func(r driver.Request) {
		// On Lockkeeper, a session can hold at most 10,000 keys.
		const sessions = 8
		c.session(sessions)
		r.Fill(func(name string) error {
			session := c.sessions[int(name[len(name)-1])%sessions]
			return write(c.client.KV().Acquire, &api.KVPair{Key: name, Session: session})
		})
	})
}

func (c *recipes) session(worker int) string {
	for len(c.sessions) <= worker {
		session, _, err := c.client.Session().CreateNoChecks(&api.SessionEntry{TTL: "24h"}, nil)
		c.sessions = append(c.sessions, driver.Must(session, err))
	}
	return c.sessions[worker]
}

func (c *recipes) prepare(r driver.Request, worker int) driver.Operation {
	kv := c.client.KV()
	switch r.Feature {
	case "locks":
		pair := &api.KVPair{Key: r.Name(worker), Session: c.session(worker)}
		return func() error { return errors.Join(write(kv.Acquire, pair), write(kv.Release, pair)) }
	case "semaphores":
		options := &api.SemaphoreOptions{Prefix: r.Prefix, Limit: driver.Permits, Session: c.session(worker)}
		semaphore := driver.Must(c.client.SemaphoreOpts(options))
		return func() error {
			driver.Must(semaphore.Acquire(nil))
			return semaphore.Release()
		}
	case "jobs":
		return func() error {
			pair := &api.KVPair{Key: r.Prefix + "/" + rand.Text(), Value: []byte("running")}
			driver.Check(write(kv.CAS, pair))
			_, err := kv.Put(&api.KVPair{Key: pair.Key, Value: []byte("done")}, nil)
			return err
		}
	case "replays":
		driver.Must(kv.Put(&api.KVPair{Key: r.Prefix, Value: []byte(r.Result())}, nil))
		return func() error {
			pair, _, err := kv.Get(r.Prefix, nil)
			return r.Expect(len(driver.Must(pair, err).Value))
		}
	case "listings":
		return func() error {
			pairs, _, err := kv.List(r.Prefix+"/", nil)
			return r.Expect(len(driver.Must(pairs, err)))
		}
	}
	return nil
}
