package lockkeeper

import (
	"cmp"
	"errors"
	"slices"
	"time"
)

// register starts renewing a lease. It fails if Close could have missed the lease.
func (c *Client) register(l *Lease) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.open.Err() != nil {
		return errClosed()
	}
	c.leases[l] = struct{}{}
	return nil
}

func (c *Client) unregister(l *Lease) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.leases, l)
	c.endIfDrained()
}

func (c *Client) heldLeases() []*Lease {
	c.mu.Lock()
	leases := make([]*Lease, 0, len(c.leases))
	for lease := range c.leases {
		leases = append(leases, lease)
	}
	c.mu.Unlock()
	// Timers do not count a system suspension, so this check also signals such a loss.
	return slices.DeleteFunc(leases, func(l *Lease) bool { return !l.isHeld() })
}

func (c *Client) renewLeases() {
	defer c.transport.dropRenewalServer()
	for failures := 0; c.alive.Err() == nil; {
		start := time.Now()
		err := c.renewAll(failures)
		if err == nil {
			failures = 0
			sleep(c.alive, c.interval()-time.Since(start))
			continue
		}
		// One failure is a normal failover. A blocked log must not delay the next attempt.
		if failures++; failures == 3 {
			go c.logger().Warn("lockkeeper: cannot renew locks; retrying", "error", err)
		}
		sleep(c.alive, c.transport.backoff(failures-1))
	}
}

// renewAll makes one attempt for every lease, in concurrent batches.
func (c *Client) renewAll(failures int) (err error) {
	leases, results, batches := c.heldLeases(), make(chan error), 0
	if len(leases) == 0 {
		c.transport.dropRenewalServer()
		return nil
	}
	t := c.transport
	s, timeout := t.renewalServer(), t.timeout()
	if failures > 1 {
		timeout *= 2
	}
	// Renewals that take longer than half of the TTL cannot keep a lock.
	timeout = min(timeout, c.ttl/2)
	for ; len(leases) > 0; batches++ {
		batch := leases[:min(len(leases), maxBatchCalls)]
		leases = leases[len(batch):]
		go func() { results <- c.renew(batch, timeout) }()
	}
	for range batches {
		err = cmp.Or(<-results, err)
	}
	if err != nil {
		// Even a rejection may be specific to this server, which could be of another cluster.
		t.failOver(&t.renewals, s)
	}
	return err
}

func (c *Client) renew(leases []*Lease, timeout time.Duration) (err error) {
	batch := make([]attempt, len(leases))
	for i, lease := range leases {
		body := mustMarshal(handleBody{Handle: *lease.handle})
		batch[i] = attempt{route: "renew", body: body, timeout: timeout}
	}
	for i, r := range c.transport.postBatch(&c.transport.renewals, batch) {
		switch lease := leases[i]; {
		case r.err == nil:
			lease.extend(r.deadline())
		case errors.Is(r.err, ErrLost):
			lease.end(lease.errEndedByCluster())
		case errors.Is(r.err, ErrRevoked):
			lease.interrupt(errorf(ErrRevoked, "an operator revoked the lock %q", lease.name))
		default:
			err = r.err
		}
	}
	return err
}

// renewalServer starts with the address that has granted the locks.
func (t *transport) renewalServer() *server {
	if s := t.calls.Load(); t.renewals.Load() == nil {
		t.renewals.Store(newServer(s.target, s.turn))
	}
	return t.renewals.Load()
}

func (t *transport) dropRenewalServer() {
	if s := t.renewals.Swap(nil); s != nil {
		s.pool.CloseIdleConnections()
	}
}
