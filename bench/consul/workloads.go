package main

import (
	"errors"
	"net/http"
	"time"

	"github.com/hashicorp/consul/api"

	"lockkeeper/compat/consul/cluster"
)

// step acquires and releases a lock once. It may give up when stop is closed.
type step func(stop <-chan struct{}) error

type workload struct {
	name    string
	workers int
	// prepare returns the step of a worker, which has its own client and key.
	prepare func(client *api.Client, key string) (step, error)
}

var workloads = []workload{
	{"lock-kept-session-1", 1, lockWithKeptSession},
	{"lock-kept-session-64", 64, lockWithKeptSession},
	{"lock-new-session-1", 1, lockWithNewSession},
	{"lock-new-session-64", 64, lockWithNewSession},
	{detachedWorkload, 64, sessionPerLock},
	{"lock-contended-64", 64, contendedLock},
	{"kv-acquire-64", 64, acquireAndRelease},
}

func connect(server *cluster.Server) (*api.Client, error) {
	// A lock's monitor and session use further connections, which should not be reopened each time.
	transport := &http.Transport{MaxIdleConnsPerHost: 64}
	return api.NewClient(&api.Config{Address: server.Address, Transport: transport})
}

// keptSession creates a session that needs no renewal during a run.
func keptSession(client *api.Client) (string, error) {
	ttl := time.Minute + *warmUp + *duration
	id, _, err := client.Session().Create(&api.SessionEntry{TTL: ttl.String()}, nil)
	return id, err
}

func lockStep(client *api.Client, options api.LockOptions) (step, error) {
	lock, err := client.LockOpts(&options)
	return func(stop <-chan struct{}) error {
		if lost, err := lock.Lock(stop); lost == nil {
			return err
		}
		return lock.Unlock()
	}, err
}

func lockWithKeptSession(client *api.Client, key string) (step, error) {
	session, err := keptSession(client)
	if err != nil {
		return nil, err
	}
	return lockStep(client, api.LockOptions{Key: key, Session: session})
}

// lockWithNewSession uses the defaults of api.Lock, which creates a session for each acquisition.
func lockWithNewSession(client *api.Client, key string) (step, error) {
	return lockStep(client, api.LockOptions{Key: key})
}

// contendedLock uses one key for all workers. A worker that loses a race and then finds the key
// free assumes a lock-delay, and api.Lock sleeps for 5 s. Runs should last longer than that.
func contendedLock(client *api.Client, _ string) (step, error) {
	return lockWithKeptSession(client, "locks/shared")
}

func acquireAndRelease(client *api.Client, key string) (step, error) {
	session, err := keptSession(client)
	kv, pair := client.KV(), &api.KVPair{Key: key, Session: session}
	return func(<-chan struct{}) error {
		isAcquired, _, acquireErr := kv.Acquire(pair, nil)
		isReleased, _, releaseErr := kv.Release(pair, nil)
		if isAcquired && isReleased {
			return nil
		}
		return errors.Join(errors.New("cannot acquire and release "+key), acquireErr, releaseErr)
	}, err
}
