// Package lockkeeper provides distributed locks, semaphores, leader election and run-once jobs on
// a Lockkeeper cluster.
//
// Create one [Client] per process with [Connect]. [Client.WithLock], [Client.KeepRunning] and
// [Once] run a function under a lock, renew the lock meanwhile, and cancel the function's context
// if the lock is lost.
package lockkeeper

import (
	"cmp"
	"context"
	"log/slog"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const closeTimeout = 5 * time.Second

// Client is a connection to a cluster. It is safe for concurrent use.
type Client struct {
	config
	transport *transport
	openBody  []byte
	cleanups  atomic.Int64

	starting, finishing, longPolls, shortPolls slots

	// open ends when Close is called, and alive when all tasks and leases have then ended.
	open, alive         context.Context
	markClosed, markEnd context.CancelFunc

	mu     sync.Mutex
	leases map[*Lease]struct{}
	// tasks counts the calls and the background requests that Close waits for.
	tasks int
}

// Connect returns a client once a server has accepted it. An empty url selects the environment
// variable LOCKKEEPER_URL.
func Connect(url string, options ...ClientOption) (*Client, error) {
	c, err := ConnectLazy(url, options...)
	if err != nil {
		return nil, err
	}
	if err := c.Ping(context.Background()); err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

// Ping is a health check: it returns nil if a quorum accepts new work from this client. It waits
// until ctx ends, or for the connect timeout.
func (c *Client) Ping(ctx context.Context) error {
	defer c.track()()
	ctx, finish := c.whileOpen(ctx)
	probe := c.openHandle(ctx, c.connectTimeout)
	if probe.err == nil {
		// The probe counts toward a session quota until it is released.
		select {
		case <-c.release(probe.Handle, false).done:
		case <-ctx.Done():
		case <-time.After(c.connectTimeout):
		}
	}
	return finish(probe.err)
}

// whileOpen returns a context that also ends with the client. finish must be called with the error
// of the call, which it replaces if the context has ended.
func (c *Client) whileOpen(caller context.Context) (_ context.Context, finish func(error) error) {
	ctx, cancel := context.WithCancelCause(caller)
	stop := context.AfterFunc(c.open, func() { cancel(errClosed()) })
	if c.open.Err() != nil {
		cancel(errClosed())
	}
	return ctx, func(err error) error {
		defer cancel(nil)
		if stop(); err == nil || ctx.Err() == nil {
			return err
		} else if caller.Err() == nil {
			return errClosed()
		}
		return c.transport.explain(caller.Err())
	}
}

// ConnectLazy is like [Connect], but sends no request, so a program can start during an outage.
func ConnectLazy(url string, options ...ClientOption) (*Client, error) {
	c := &Client{leases: map[*Lease]struct{}{}}
	c.config = config{ttl: 10 * time.Second, connectTimeout: 10 * time.Second, logger: slog.Default}
	for _, option := range options {
		option(&c.config)
	}
	switch url = cmp.Or(url, os.Getenv("LOCKKEEPER_URL")); {
	case url == "":
		return nil, errorf(ErrConfig, "LOCKKEEPER_URL is not set; set it to lockkeeper://host:port")
	case c.ttl < time.Second:
		return nil, errorf(ErrConfig, "the TTL is %v, but must be at least 1s", c.ttl)
	case c.connectTimeout <= 0:
		return nil, errorf(ErrConfig, "the connect timeout must be positive")
	}
	load := func() (target, error) { return c.load(url) }
	first, err := load()
	if err != nil {
		return nil, err
	}
	c.transport = &transport{load: load, logger: c.logger, baseTimeout: max(c.interval(), minAttempt)}
	c.transport.calls.Store(newServer(first, 0))
	c.starting, c.finishing = make(slots, maxStarting), make(slots, maxFinishing)
	c.longPolls, c.shortPolls = make(slots, maxLongPolls), make(slots, maxShortPolls)
	c.openBody = describeProcess(c.ttl)
	c.open, c.markClosed = context.WithCancel(context.Background())
	c.alive, c.markEnd = context.WithCancel(context.Background())
	go c.renewLeases()
	return c, nil
}

// Close fails waiting and later calls with [ErrClosed], and cancels the contexts of all leases. It
// releases no lock: each stays held until its callback returns or [Lease.Release] is called.
//
// Close waits up to 5 s for that, and then returns [ErrUnknownOutcome]. Unreleased leases of
// [Client.Lock] and [Client.TryLock] are then lost, and their locks expire after the TTL.
func (c *Client) Close() error {
	c.addTasks(1)
	c.markClosed()
	for _, lease := range c.heldLeases() {
		lease.interrupt(errClosed())
	}
	c.addTasks(-1)
	if _, ok := receive(c.alive.Done(), closeTimeout); ok {
		return nil
	}
	unreleased := slices.DeleteFunc(c.heldLeases(), func(l *Lease) bool { return !l.abandon() })
	if len(unreleased) == 0 {
		return errorf(ErrUnknownOutcome, "locks may still be held, because a callback has not "+
			"returned or no server has confirmed a release")
	}
	err := errorf(ErrUnknownOutcome, "the client was closed with %d unreleased lock(s), such as %q, "+
		"which stay held until they expire; call Release on every lease before Close",
		len(unreleased), unreleased[0].name)
	// A deferred call discards the error.
	c.logger().Error("lockkeeper: locks were not released", "error", err)
	return err
}

// String describes the client without its credentials.
func (c *Client) String() string {
	return "lockkeeper client of " + c.transport.calls.Load().address
}

// GoString keeps the verb %#v from reading fields that other goroutines change.
func (c *Client) GoString() string { return c.String() }

func (c *Client) addTasks(count int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.tasks += count
	c.endIfDrained()
}

// endIfDrained requires c.mu.
func (c *Client) endIfDrained() {
	if c.tasks == 0 && len(c.leases) == 0 && c.open.Err() != nil {
		c.markEnd()
		go c.transport.calls.Load().pool.CloseIdleConnections()
	}
}

// track registers a task, and returns the function that ends it.
func (c *Client) track() func() {
	c.addTasks(1)
	return func() { c.addTasks(-1) }
}

func (c *Client) openHandle(ctx context.Context, limit time.Duration) *response {
	return c.transport.call(ctx, request{route: "open", body: fixed(c.openBody), limit: limit})
}
