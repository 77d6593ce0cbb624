package checks

import (
	"encoding/json"
	"errors"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	. "lockkeeper/compat/consul/testkit"
)

func (f fixture) semaphore(options api.SemaphoreOptions) *api.Semaphore {
	options.Prefix = f.prefix + "s"
	semaphore := Value(server.Client.SemaphoreOpts(&options)).Must(f)
	f.Cleanup(func() { _ = semaphore.Release() })
	return semaphore
}

// semaphoreHolders returns the sessions in the coordination key.
func (f fixture) semaphoreHolders() []string {
	var state struct{ Holders map[string]bool }
	if pair := f.get("s/.lock"); pair != nil {
		Equal(f, pair.Flags, api.SemaphoreFlagValue)
		Equal(f, json.Unmarshal(pair.Value, &state), nil)
	}
	return slices.Collect(maps.Keys(state.Holders))
}

// fullSemaphore acquires both slots of a semaphore.
func (f fixture) fullSemaphore() (holders [2]*api.Semaphore, lost [2]<-chan struct{}) {
	for i := range holders {
		holders[i] = f.semaphore(api.SemaphoreOptions{Limit: 2})
		lost[i] = Value(holders[i].Acquire(nil)).Must(f)
	}
	Equal(f, len(f.semaphoreHolders()), 2)
	return holders, lost
}

func TestSemaphore(t *testing.T) {
	t.Parallel()
	tryOnce := func(f fixture, limit int) acquisition {
		return Value(f.semaphore(api.SemaphoreOptions{
			Limit: limit, SemaphoreTryOnce: true, SemaphoreWaitTime: time.Second,
		}).Acquire(nil))
	}
	runParallel(t, "times out when it is full", func(f fixture) {
		f.fullSemaphore()
		Equal(f, tryOnce(f, 2).Must(f), nil)
		// The contender's key is deleted with its session.
		Eventually(f, Promptly, func() bool { return len(f.keys()) == 3 })
	})
	runParallel(t, "rejects another limit", func(f fixture) {
		f.fullSemaphore()
		tryOnce(f, 3).Fails(f, "semaphore limit conflict (lock: 2, local: 3)")
	})
	runParallel(t, "rejects a key with other flags", func(f fixture) {
		f.put("s/.lock", "1")
		Equal(f, tryOnce(f, 2).Err, api.ErrSemaphoreConflict)
	})
	runParallel(t, "passes a slot to a waiter", func(f fixture) {
		holders, lost := f.fullSemaphore()
		waiter := f.semaphore(api.SemaphoreOptions{Limit: 2})
		pending := Background(func() acquisition { return Value(waiter.Acquire(nil)) })
		StaysBlocked(f, pending, 500*time.Millisecond)
		Equal(f, holders[0].Release(), nil)
		Receive(f, lost[0], Promptly)
		Equal(f, Receive(f, pending, Promptly).Must(f) != nil, true)
	})
	runParallel(t, "frees the slots of destroyed sessions", func(f fixture) {
		_, lost := f.fullSemaphore()
		for _, id := range f.semaphoreHolders() {
			f.destroy(id)
		}
		Receive(f, lost[0], Promptly)
		Receive(f, lost[1], Promptly)
		Equal(f, tryOnce(f, 2).Must(f) != nil, true)
		Equal(f, len(f.semaphoreHolders()), 1)
	})
	runParallel(t, "can be destroyed only when it is free", func(f fixture) {
		holders, _ := f.fullSemaphore()
		Equal(f, holders[0].Release(), nil)
		Equal(f, holders[0].Destroy(), api.ErrSemaphoreInUse)
		Equal(f, holders[1].Release(), nil)
		Equal(f, holders[0].Destroy(), nil)
		Equal(f, f.keys(), nil)
	})
	runParallel(t, "keeps its limit under contention", func(f fixture) {
		section := occupancy{limit: 3}
		var semaphores []*api.Semaphore
		for range 12 {
			semaphores = append(semaphores, f.semaphore(api.SemaphoreOptions{Limit: 3}))
		}
		f.concurrently(len(semaphores), func(i int) error {
			if _, err := semaphores[i].Acquire(nil); err != nil {
				return err
			}
			return errors.Join(section.visit(f), semaphores[i].Release())
		})
	})
}
