package checks

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	. "lockkeeper/compat/consul/testkit"
)

// acquisition is the result of Lock.Lock or Semaphore.Acquire. Its channel is closed when the lock
// is lost, and is nil if the attempt was abandoned.
type acquisition = Outcome[<-chan struct{}]

func (f fixture) lock(options api.LockOptions) *api.Lock {
	options.Key, options.LockDelay = f.prefix+"a", time.Nanosecond
	return Value(server.Client.LockOpts(&options)).Must(f)
}

// heldLock acquires the key "a", and returns the channel that reports its loss too.
func (f fixture) heldLock(options api.LockOptions) (*api.Lock, <-chan struct{}) {
	f.Helper()
	lock := f.lock(options)
	lost := Value(lock.Lock(nil)).Must(f)
	Equal(f, lost != nil, true)
	f.Cleanup(func() { _ = lock.Unlock() })
	return lock, lost
}

// occupancy detects more concurrent holders than a lock or semaphore allows.
type occupancy struct {
	limit   int32
	holders atomic.Int32
}

// visit counts as a holder for the duration of one write.
func (o *occupancy) visit(f fixture) error {
	defer o.holders.Add(-1)
	if o.holders.Add(1) > o.limit {
		return errors.New("too many holders")
	}
	return Value(kv.Put(f.pair("work", time.Now().String()), nil)).Err
}

func TestLock(t *testing.T) {
	t.Parallel()
	runParallel(t, "creates and removes its key and session", func(f fixture) {
		lock, lost := f.heldLock(api.LockOptions{Value: []byte("owner")})
		id := f.get("a").Session
		f.expectEntry("a", entry{"owner", id, api.LockFlagValue, 1})
		Equal(f, f.info(id).Name, api.DefaultLockSessionName)
		Equal(f, f.info(id).TTL, api.DefaultLockSessionTTL)
		Equal(f, f.lock(api.LockOptions{}).Destroy(), api.ErrLockInUse)

		Equal(f, lock.Unlock(), nil)
		Receive(f, lost, Promptly)
		Eventually(f, Promptly, func() bool { return f.info(id) == nil })
		Equal(f, lock.Destroy(), nil)
		Equal(f, f.get("a"), nil)
		Equal(f, lock.Destroy(), nil)
	})
	runParallel(t, "keeps the caller's session", func(f fixture) {
		id := f.session()
		lock, _ := f.heldLock(api.LockOptions{Session: id})
		Equal(f, f.get("a").Session, id)
		Equal(f, lock.Unlock(), nil)
		Equal(f, f.info(id).ID, id)
	})
	runParallel(t, "rejects a key with other flags", func(f fixture) {
		f.put("a", "1")
		Equal(f, Value(f.lock(api.LockOptions{}).Lock(nil)).Err, api.ErrLockConflict)
	})
	runParallel(t, "times out with LockTryOnce", func(f fixture) {
		f.heldLock(api.LockOptions{})
		start := time.Now()
		waiter := f.lock(api.LockOptions{LockTryOnce: true, LockWaitTime: time.Second})
		Equal(f, Value(waiter.Lock(nil)).Must(f), nil)
		f.lasted(start, time.Second, Promptly)
	})
	runParallel(t, "stops waiting on request", func(f fixture) {
		f.heldLock(api.LockOptions{})
		waiter, stop := f.lock(api.LockOptions{LockWaitTime: time.Second}), make(chan struct{})
		pending := Background(func() acquisition { return Value(waiter.Lock(stop)) })
		StaysBlocked(f, pending, 500*time.Millisecond)
		close(stop)
		Equal(f, Receive(f, pending, Promptly).Must(f), nil)
	})
	runParallel(t, "passes to a waiter", func(f fixture) {
		holder, _ := f.heldLock(api.LockOptions{})
		waiter := f.lock(api.LockOptions{})
		pending := Background(func() acquisition { return Value(waiter.Lock(nil)) })
		StaysBlocked(f, pending, 500*time.Millisecond)
		Equal(f, holder.Unlock(), nil)
		Equal(f, Receive(f, pending, Promptly).Must(f) != nil, true)
		Equal(f, waiter.Unlock(), nil)
	})
	runParallel(t, "has one holder under contention", func(f fixture) {
		section := occupancy{limit: 1}
		var locks []*api.Lock
		for range 40 {
			locks = append(locks, f.lock(api.LockOptions{}))
		}
		f.concurrently(8, func(worker int) error {
			for _, lock := range locks[5*worker:][:5] {
				if _, err := lock.Lock(nil); err != nil {
					return err
				}
				if err := errors.Join(section.visit(f), lock.Unlock()); err != nil {
					return err
				}
			}
			return nil
		})
		Equal(f, f.get("a").LockIndex, 40)
	})
}

func TestLockLossIsReported(t *testing.T) {
	t.Parallel()
	for name, revoke := range map[string]func(fixture){
		"session destroyed": func(f fixture) { f.destroy(f.get("a").Session) },
		"key deleted":       func(f fixture) { f.delete("a") },
		"key released":      func(f fixture) { f.release("a", f.get("a").Session) },
	} {
		runParallel(t, name, func(f fixture) {
			_, lost := f.heldLock(api.LockOptions{MonitorRetries: 3})
			f.put("a", "a write does not revoke the lock")
			StaysBlocked(f, lost, 300*time.Millisecond)
			revoke(f)
			Receive(f, lost, Promptly)
		})
	}
}

// lockBehindProxy acquires a lock through a proxy that then fails the next two reads.
func (f fixture) lockBehindProxy(retries int) (lost <-chan struct{}, failuresLeft *atomic.Int32) {
	failuresLeft = new(atomic.Int32)
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: server.Address})
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		// Only the lock's monitor sends consistent reads.
		if r.URL.Query().Has("consistent") && failuresLeft.Add(-1) >= 0 {
			http.Error(w, "No cluster leader", http.StatusInternalServerError)
		} else {
			forward.ServeHTTP(w, r)
		}
	}))
	f.Cleanup(proxy.Close)
	failuresLeft.Store(2)
	client := Value(api.NewClient(&api.Config{Address: proxy.URL})).Must(f)
	lock := Value(client.LockOpts(&api.LockOptions{
		Key: f.prefix + "a", MonitorRetries: retries, MonitorRetryTime: 100 * time.Millisecond,
	})).Must(f)
	f.Cleanup(func() { _ = lock.Unlock() })
	return Value(lock.Lock(nil)).Must(f), failuresLeft
}

func TestLockMonitor(t *testing.T) {
	t.Parallel()
	runParallel(t, "reports a loss after an error", func(f fixture) {
		lost, _ := f.lockBehindProxy(0)
		Receive(f, lost, Promptly)
	})
	runParallel(t, "recovers with MonitorRetries", func(f fixture) {
		lost, failuresLeft := f.lockBehindProxy(3)
		Eventually(f, Promptly, func() bool { return failuresLeft.Load() < 0 })
		StaysBlocked(f, lost, 500*time.Millisecond)
		f.delete("a")
		Receive(f, lost, Promptly)
	})
}
