// Package integration tests the client's public API against real servers. Slow tests have the build
// tag "full".
package integration

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	lk "lockkeeper"
	"lockkeeper/lockkeepertest"
)

const (
	timeout = 30 * time.Second
	// longTTL outlasts every test, so only a release frees a lock.
	longTTL  = 30 * time.Minute
	shortTTL = 3 * time.Second
)

var (
	ctx     = context.Background()
	errWork = errors.New("the work failed")
)

func start(t *testing.T, ttl time.Duration) (*lockkeepertest.Server, *lk.Client) {
	t.Parallel()
	server := lockkeepertest.Start(t)
	return server, server.NewClient(lk.TTL(ttl))
}

func connect(t *testing.T, url string, options ...lk.ClientOption) *lk.Client {
	t.Helper()
	client, err := lk.ConnectLazy(url, options...)
	is(t, err, nil)
	t.Cleanup(func() { client.Close() })
	return client
}

func lock(t *testing.T, client *lk.Client, name string, options ...lk.LockOption) *lk.Lease {
	t.Helper()
	lease, err := client.Lock(ctx, name, append(options, lk.Wait(timeout))...)
	is(t, err, nil)
	// The client's Close waits for this release, which cannot finish during an outage.
	t.Cleanup(func() { go lease.Release() })
	return lease
}

func is(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Fatalf("got %v, want %v", err, want)
	}
}

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("got %v, want %v", got, want)
	}
}

func errOf[T any](_ T, err error) error { return err }

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func async(call func() error) <-chan error {
	result := make(chan error, 1)
	go func() {
		defer close(result)
		result <- call()
	}()
	return result
}

func receive[T any](t *testing.T, channel <-chan T) (value T) {
	t.Helper()
	select {
	case value = <-channel:
	case <-time.After(timeout):
		t.Fatal("timed out")
	}
	return value
}

func eventually(t *testing.T, condition func() bool) {
	t.Helper()
	for begun := time.Now(); !condition(); time.Sleep(10 * time.Millisecond) {
		if time.Since(begun) > timeout {
			t.Fatal("timed out")
		}
	}
}

// awaitRenewal waits until a lease that must stay held has a deadline after limit.
func awaitRenewal(t *testing.T, lease *lk.Lease, limit time.Time) {
	t.Helper()
	eventually(t, func() bool {
		deadline, isHeld := lease.Deadline()
		if !isHeld {
			t.Fatal(lease.Err())
		}
		return deadline.After(limit)
	})
}

// queued returns an option, and a channel that receives the call's queue positions.
func queued() (lk.Option, <-chan int) {
	positions := make(chan int, 100)
	return lk.OnWait(func(position int) { positions <- position }), positions
}

func nothing(context.Context, *lk.Lease) error { return nil }

func returns[T any](value T, err error) func(context.Context, *lk.Lease) (T, error) {
	return func(context.Context, *lk.Lease) (T, error) { return value, err }
}

func resolves[T any](value T, isDone bool, err error) lk.JobOption {
	return lk.OnInterrupted(func(context.Context, *lk.Lease) (T, bool, error) {
		return value, isDone, err
	})
}

// once calls a job whose work returns value.
func once(t *testing.T, client *lk.Client, key string, value int, options ...lk.JobOption) int {
	t.Helper()
	result, err := lk.Once(ctx, client, key, returns(value, nil), options...)
	is(t, err, nil)
	return result
}

func write(t *testing.T, directory, name, text string) string {
	t.Helper()
	path := filepath.Join(directory, name)
	is(t, os.WriteFile(path, []byte(text), 0o600), nil)
	return path
}
