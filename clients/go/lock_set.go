package lockkeeper

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
)

const maxSetNames = 1000

// WithLocks is like [Client.WithLock] for up to 1,000 locks. It waits for them in name order, as all
// Lockkeeper clients do, so sets cannot deadlock. Later locks that are free may be held briefly. The
// work's context is cancelled if any lock is lost. A [Wait] limit covers the whole set.
func (c *Client) WithLocks(
	ctx context.Context, names []string,
	work func(ctx context.Context, leases map[string]*Lease) error, options ...LockOption,
) error {
	names = slices.Clone(names)
	slices.Sort(names)
	if names = slices.Compact(names); len(names) == 0 || len(names) > maxSetNames {
		return errorf(ErrBadRequest, "a set needs 1 to %d locks, not %d", maxSetNames, len(names))
	}
	first := c.lockAcquisition(names[0], options)
	if err := first.validate(ctx); err != nil {
		return err
	}

	defer c.track()()
	set := &lockSet{options: *first, names: names, work: work}

	for {
		// A lock can be lost while the call waits for a later one.
		err := set.waitForNext(ctx, nil, len(names))
		if set.hasStarted || !errors.Is(err, ErrLost) {
			return err
		} else if first.isPastLimit() {
			return errorf(ErrTimeout, "the wait limit has passed: %v", err)
		}
	}
}

// lockSet is one call of [Client.WithLocks]. In its methods, held has the leases of the first names,
// and count is the number of locks to try at once.
type lockSet struct {
	// options is a request whose options apply to each lock.
	options    acquisition
	names      []string
	work       func(context.Context, map[string]*Lease) error
	hasStarted bool
}

func (s *lockSet) request(index int) *acquisition {
	a := s.options
	a.body.Name = s.names[index]
	return &a
}

func (s *lockSet) waitForNext(ctx context.Context, held []*Lease, count int) error {
	lease, _, err := s.request(len(held)).run(ctx)
	if err != nil {
		return err
	}
	return s.under(ctx, held, []*Lease{lease}, s.advance(count))
}

// step continues a call under the leases in held.
type step func(ctx context.Context, held []*Lease) error

// under runs next under the granted leases too, and then releases them.
func (s *lockSet) under(ctx context.Context, held, granted []*Lease, next step) error {
	if len(granted) == 0 {
		return next(ctx, held)
	}

	return granted[0].runAndRelease(ctx, func(ctx context.Context, lease *Lease) error {
		held := append(held, lease)
		err := s.under(ctx, held, granted[1:], next)
		if s.hasStarted {
			return err
		}
		return cmp.Or(lease.Err(), err)
	})
}

func (s *lockSet) advance(count int) step {
	return func(ctx context.Context, held []*Lease) error {
		batch := min(count, len(s.names)-len(held))
		switch {
		case batch == 0:
			return s.run(ctx, held)
		// Two callers that do not wait could each make the other fail.
		case batch == 1 || s.options.isTry:
			return s.waitForNext(ctx, held, 2)
		}

		granted := s.tryNext(ctx, len(held), batch)
		if len(granted) == batch {
			return s.under(ctx, held, granted, s.advance(2*batch))
		}
		// Small batches after a busy lock keep the number of requests linear.
		return s.under(ctx, held, granted, s.advance(1))
	}
}

// tryNext tries several locks at once. It keeps those before the first failure, and releases the
// others. Errors are ignored, because the call then requests that lock again.
func (s *lockSet) tryNext(ctx context.Context, from, count int) []*Lease {
	leases := make([]*Lease, count)
	var tries sync.WaitGroup
	for i := range leases {
		a := s.request(from + i)
		// A try does not check whether the caller already holds the lock.
		if a.validate(ctx) == nil {
			a.isTry, a.onWait = true, nil
			tries.Go(func() { leases[i], _, _ = a.run(ctx) })
		}
	}
	tries.Wait()

	failed := slices.Index(leases, nil)
	if failed < 0 {
		return leases
	}
	endCallbacks(leases[failed:])
	return leases[:failed]
}

func (s *lockSet) run(ctx context.Context, held []*Lease) error {
	if err := ctx.Err(); err != nil {
		return err
	}

	leases := map[string]*Lease{}
	for _, lease := range held {
		leases[lease.name] = lease
	}
	s.hasStarted = true

	// Otherwise, a lock could expire while the call waits for the release of another.
	defer endCallbacks(held)
	return s.work(ctx, leases)
}

func endCallbacks(leases []*Lease) {
	for _, lease := range leases {
		if lease != nil {
			lease.endCallback()
		}
	}
}
