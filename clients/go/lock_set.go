package lockkeeper

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
)

const maxSetNames = 1000

// WithLocks is like [Client.WithLock] for up to 1,000 locks. It acquires them in name order, as all
// Lockkeeper clients do, so sets cannot deadlock. The work's context is cancelled if any of them is
// lost. A [Wait] limit covers the whole set.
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
	sameLimit := option(func(a *acquisition) { a.waitUntil = first.waitUntil })
	options = append(slices.Clip(options), sameLimit)
	held, hasStarted := map[string]*Lease{}, false
	var hold func(ctx context.Context, names []string) error
	hold = func(ctx context.Context, names []string) error {
		if hasStarted = len(names) == 0; hasStarted {
			// Otherwise, a lock could expire while the call waits for the release of another.
			defer func() {
				for _, lease := range held {
					lease.endCallback()
				}
			}()
			return work(ctx, maps.Clone(held))
		}
		return c.WithLock(ctx, names[0], func(ctx context.Context, lease *Lease) error {
			held[lease.name] = lease
			err := hold(ctx, names[1:])
			if hasStarted {
				return err
			}
			return cmp.Or(lease.Err(), err)
		}, options...)
	}
	for {
		// A lock can be lost while the call waits for a later one.
		err := hold(ctx, names)
		if hasStarted || !errors.Is(err, ErrLost) {
			return err
		} else if first.isPastLimit() {
			return errorf(ErrTimeout, "the wait limit has passed: %v", err)
		}
	}
}
