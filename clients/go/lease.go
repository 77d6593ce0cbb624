package lockkeeper

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

// Lease is a held lock, which the client renews until its release. It is safe for concurrent use.
type Lease struct {
	client *Client
	// handle is a secret. The pointer keeps package fmt from printing it.
	handle      *string
	name        string
	token       uint64
	isSemaphore bool
	scheduledAt time.Time
	interrupted []uint64
	ctx         context.Context
	cancel      context.CancelCauseFunc
	lost        chan struct{}

	mu       sync.Mutex
	deadline time.Time
	timer    *time.Timer
	// stopped is why the work should stop, and ended is why the lock is no longer held.
	stopped, ended error
	// inCallback means that only the call that runs the callback may release the lock.
	inCallback    bool
	cancelWork    context.CancelCauseFunc
	released      *pending
	callbackEnded time.Time
	// isRecording means that a renewal can find the handle ended by the job's own outcome.
	isRecording bool
}

var errReleased = errorf(ErrClosed, "the lock has been released")

func (a *acquisition) newLease(ctx context.Context, grant *response) (*Lease, error) {
	c, name, handle := a.client, a.body.Name, a.body.Handle
	l := &Lease{
		client: c, handle: &handle, name: name, token: grant.Token, deadline: grant.deadline(),
		scheduledAt: grant.ScheduledAt, interrupted: grant.Interrupted,
		lost: make(chan struct{}), inCallback: !a.isBare, isSemaphore: a.isSemaphore(),
	}
	l.ctx, l.cancel = context.WithCancelCause(context.WithoutCancel(ctx))
	l.mu.Lock()
	defer l.mu.Unlock()
	if err := c.register(l); err != nil {
		return nil, err
	}
	l.timer = time.AfterFunc(time.Until(l.deadline), func() { l.isHeld() })
	if l.expire(); l.ended != nil {
		return nil, l.ended
	}
	return l, nil
}

// Name returns the name of the lock, or the key of the job.
func (l *Lease) Name() string { return l.name }

// Token returns the fencing token, which increases with every grant.
func (l *Lease) Token() uint64 { return l.token }

// ScheduledAt returns the scheduled time of a job's run, or the zero time without a [Schedule].
func (l *Lease) ScheduledAt() time.Time { return l.scheduledAt }

// Interrupted returns the fencing tokens of a job's earlier attempts whose outcome is unknown.
func (l *Lease) Interrupted() []uint64 { return slices.Clone(l.interrupted) }

// Context returns a context that is cancelled when [Lease.Err] reports an error. That error is its
// [context.Cause].
func (l *Lease) Context() context.Context { return &leaseContext{l.ctx, l} }

// Lost returns a channel that is closed when the lock is lost. A release does not close it, and a
// revocation closes it only at the deadline. Each call reads the clock.
func (l *Lease) Lost() <-chan struct{} {
	l.isHeld()
	return l.lost
}

// String describes the lease without its secret.
func (l *Lease) String() string { return fmt.Sprintf("%s (fencing token %d)", l.name, l.token) }

// GoString keeps the verb %#v from reading fields that other goroutines change.
func (l *Lease) GoString() string { return l.String() }

// Err reads the clock, and returns nil if the work may continue. Otherwise, it returns [ErrLost],
// [ErrRevoked] or [ErrClosed].
func (l *Lease) Err() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.expire()
	return cmp.Or(l.ended, l.stopped)
}

// Deadline returns the time until which the lock is held without another renewal. It returns false
// if the lock is lost or released. A revoked lock is held until its deadline.
func (l *Lease) Deadline() (deadline time.Time, isHeld bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.expire(); l.ended != nil {
		return time.Time{}, false
	}
	now := time.Now()
	return now.Add(remaining(l.deadline, now)), true
}

func (l *Lease) isHeld() bool {
	_, isHeld := l.Deadline()
	return isHeld
}

// remaining uses both clocks: the monotonic clock can stop during a system suspension, and the wall
// clock can step backward.
func remaining(deadline, now time.Time) time.Duration {
	return min(deadline.Sub(now), deadline.Round(0).Sub(now))
}

// expire requires l.mu.
func (l *Lease) expire() {
	if l.ended == nil && remaining(l.deadline, time.Now()) <= 0 {
		l.endLocked(errorf(ErrLost, "lost the lock %q: it was not renewed in time", l.name))
	}
}

func (l *Lease) errEndedByCluster() error {
	return errorf(ErrLost, "lost the lock %q: it expired, or an operator released it", l.name)
}

func (l *Lease) extend(deadline time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.expire(); l.ended == nil && deadline.After(l.deadline) {
		l.deadline = deadline
		l.timer.Reset(time.Until(deadline))
	}
}

// interrupt signals the work to stop. The lock stays held.
func (l *Lease) interrupt(cause error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.interruptLocked(cause)
}

func (l *Lease) interruptLocked(cause error) {
	l.stopped = cmp.Or(l.stopped, cause)
	l.cancel(cause)
	if l.cancelWork != nil {
		l.cancelWork(cause)
	}
}

// end stops the renewals for good. It sends no request.
func (l *Lease) end(cause error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.endLocked(cause)
}

// abandon reports the lock as lost and lets it expire, unless a callback is running or the lease
// has ended. It returns whether it did so.
func (l *Lease) abandon() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.inCallback || l.ended != nil {
		return false
	}
	l.endLocked(errorf(ErrLost, "lost the lock %q: the client was closed before Release", l.name))
	return true
}

func (l *Lease) endLocked(cause error) {
	if l.ended != nil {
		return
	}
	if l.isRecording {
		cause = errReleased
	}
	l.ended = cause
	l.timer.Stop()
	l.client.unregister(l)
	l.interruptLocked(cause)
	if errors.Is(cause, ErrLost) {
		close(l.lost)
	}
}

// leaseContext checks the deadline in Done and Err, because a timer can be late after a pause.
type leaseContext struct {
	context.Context
	lease *Lease
}

// leaseKey finds the lease under which a call is nested.
type leaseKey struct {
	client *Client
	name   string
}

func (c *leaseContext) Done() <-chan struct{} {
	done := c.Context.Done()
	select {
	case <-done:
		// The lease may be cancelling a child of this context, which calls Done under the mutex.
	default:
		c.lease.isHeld()
	}
	return done
}

func (c *leaseContext) Err() error {
	c.Done()
	return c.Context.Err()
}

func (c *leaseContext) Value(key any) any {
	if key == (leaseKey{c.lease.client, c.lease.name}) {
		return c.lease
	}
	return c.Context.Value(key)
}
