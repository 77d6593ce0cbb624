package lockkeeper

import (
	"context"
	"errors"
	"time"
)

const rejoinDelay = 500 * time.Millisecond

// KeepRunning is leader election: it runs work whenever this client holds the lock. After a loss or
// a revocation, it cancels the work's context, waits for the work to return, and queues again.
//
// It ends when work returns under the lock, ctx ends, the client is closed, a [Wait] limit passes,
// or a request fails permanently, for example with [ErrDenied].
func (c *Client) KeepRunning(
	ctx context.Context, name string, work Work, options ...LockOption,
) error {
	for {
		var hasLed bool
		var workErr, stopped error
		err := c.WithLock(ctx, name, func(ctx context.Context, lease *Lease) error {
			workErr = work(ctx, lease)
			hasLed, stopped = true, lease.Err()
			return workErr
		}, options...)
		if stopped == nil && errors.Is(err, ErrLost) && !errors.Is(workErr, ErrLost) {
			// The release found the loss before a renewal did.
			stopped = err
		}
		switch {
		case errors.Is(stopped, ErrClosed):
			return stopped
		case stopped != nil:
			c.logger().Info("lockkeeper: leadership ended; queueing again", "error", stopped)
		case hasLed || !isTemporary(err) || ctx.Err() != nil && errors.Is(err, ctx.Err()):
			return err
		default:
			// An outage has already been logged.
			if !errors.Is(err, ErrUnavailable) {
				c.logger().Warn("lockkeeper: cannot acquire; retrying", "lock", name, "error", err)
			}
			if sleep(ctx, rejoinDelay); ctx.Err() != nil {
				return c.transport.explain(ctx.Err())
			}
		}
	}
}

func isTemporary(err error) bool {
	return errors.Is(err, ErrUnavailable) || errors.Is(err, ErrRevoked) || errors.Is(err, ErrFull)
}
