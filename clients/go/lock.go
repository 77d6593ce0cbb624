package lockkeeper

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"
)

// releaseWait is how long a callback's caller waits for the release, on which no result depends.
const releaseWait = 2 * time.Second

// Work runs under a lock. Its context is cancelled if the caller's context ends, the lock is lost
// or revoked, or the client is closed. The lock is not released before the function returns.
type Work func(ctx context.Context, lease *Lease) error

// WithLock waits for a lock, runs work on the calling goroutine, and releases the lock, also after
// a panic. It returns the error of work, or [ErrLost] if the lock was lost meanwhile.
func (c *Client) WithLock(
	ctx context.Context, name string, work Work, options ...LockOption,
) error {
	defer c.track()()
	lease, _, err := c.lockAcquisition(name, options).run(ctx)
	if err != nil {
		return err
	}
	return lease.runAndRelease(ctx, work)
}

// Lock waits for a lock, which the caller must release. ctx covers only the wait, so do the work
// under [Lease.Context] or with [Lease.Run].
func (c *Client) Lock(ctx context.Context, name string, options ...LockOption) (*Lease, error) {
	defer c.track()()
	a := c.lockAcquisition(name, options)
	a.isBare = true
	lease, _, err := a.run(ctx)
	return lease, err
}

// TryLock is like [Client.Lock], but returns [ErrBusy] instead of waiting.
func (c *Client) TryLock(ctx context.Context, name string, options ...LockOption) (*Lease, error) {
	return c.Lock(ctx, name, append(slices.Clip(options), Wait(0))...)
}

// Run runs work and releases the lock, as [Client.WithLock] does after its wait.
func (l *Lease) Run(ctx context.Context, work Work) error {
	defer l.client.track()()
	l.mu.Lock()
	wasInCallback := l.inCallback
	l.inCallback = true
	l.mu.Unlock()
	if wasInCallback {
		return l.errInCallback()
	}
	return l.runAndRelease(ctx, func(workCtx context.Context, _ *Lease) error {
		if err := cmp.Or(l.Err(), ctx.Err()); err != nil {
			return err
		}
		return work(workCtx, l)
	})
}

// Release releases the lock. It returns [ErrLost] if the lock was lost before, or
// [ErrUnknownOutcome] after the connect timeout, in which case the release continues in the
// background. Further calls report the same release. A running callback's lease cannot be released.
func (l *Lease) Release() error { return l.release(l.client.connectTimeout) }

func (l *Lease) release(timeout time.Duration) error {
	released := l.releaseIfIdle()
	if released == nil {
		return l.errInCallback()
	}
	if err := l.Err(); errors.Is(err, ErrLost) {
		return err
	}
	r := released.wait(timeout)
	if r == nil {
		return errorf(ErrUnknownOutcome, "no server has confirmed the release of %q yet", l.name)
	} else if r.err == nil && !*r.WasHeld && !r.repeated {
		return l.errEndedByCluster()
	}
	return r.err
}

// releaseIfIdle starts the release, or returns nil if a callback is running. A lost lock is also
// released, because the servers may still consider it held.
func (l *Lease) releaseIfIdle() *pending {
	defer l.client.track()()
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.inCallback && l.released == nil {
		l.expire()
		l.endLocked(errReleased)
		l.released = l.client.release(*l.handle, false)
	}
	return l.released
}

func (l *Lease) errInCallback() error {
	return errorf(ErrUsage, "the lock %q belongs to a callback, whose return releases it", l.name)
}

// endCallback starts the release after a callback, and returns when it was first called.
func (l *Lease) endCallback() time.Time {
	l.mu.Lock()
	if l.inCallback = false; l.callbackEnded.IsZero() {
		l.callbackEnded = time.Now()
	}
	ended := l.callbackEnded
	l.mu.Unlock()
	l.releaseIfIdle()
	return ended
}

func (l *Lease) runAndRelease(ctx context.Context, work Work) (err error) {
	defer func() {
		if failure := l.release(releaseWait - time.Since(l.endCallback())); errors.Is(failure, ErrLost) {
			err = lostDuring(failure, err)
		} else if failure != nil {
			l.client.logger().Warn("lockkeeper: a lock may still be held", "error", failure)
		}
	}()
	return l.call(ctx, work)
}

// call runs work with a context that ends with ctx or the lease. Goroutines that outlive the work
// are told to stop before any request can release the lock.
func (l *Lease) call(ctx context.Context, work Work) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer func() { l.interrupt(cmp.Or(l.Err(), error(errReleased))) }()
	l.mu.Lock()
	l.cancelWork = cancel
	if l.stopped != nil {
		cancel(l.stopped)
	}
	l.mu.Unlock()
	return work(&leaseContext{ctx, l}, l)
}

// lostDuring adds the work's error to a loss. It omits [context.Canceled], which callers often
// treat as a clean shutdown.
func lostDuring(loss, workErr error) error {
	if workErr == nil || errors.Is(workErr, context.Canceled) || errors.Is(workErr, loss) {
		return loss
	}
	return errorf(ErrLost, "%s; the work returned: %w", loss.(*Error).Message, workErr)
}
