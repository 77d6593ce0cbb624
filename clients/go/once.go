package lockkeeper

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"reflect"
	"time"
)

// outcome is the request of `once/end`. Without a handle and a name, it is a resolution.
type outcome struct {
	Handle  string          `json:"handle,omitempty"`
	Name    string          `json:"name,omitempty"`
	Token   uint64          `json:"token"`
	Outcome string          `json:"outcome"`
	Result  json.RawMessage `json:"result,omitempty"`
}

// Once runs work at most once per key, and stores its result as JSON. Concurrent and later callers
// receive that result. If T contains an interface type, the first caller also receives the decoded
// result, with types such as [json.Number]. The work's context is that of a [Work].
//
// If work returns an error, panics or loses its lock, the key is interrupted, and later calls fail
// with [ErrInterrupted]. See [OnInterrupted] and [Undone]. If the result is not JSON of at most
// 32 KiB that decodes as T, the job still completes, and all calls fail with [ErrNoResult].
//
// Work that returns nil after its context has ended may have stopped early, so the key is also
// interrupted, and this call fails with [ErrInterrupted]. For work that must outlast its caller,
// such as a payment in an HTTP handler, pass [context.WithoutCancel] of ctx.
//
// If T is a channel or an iterator, Once fails with [ErrUsage] before work runs. A result that
// contains one interrupts the job.
//
// Once also fails with [ErrUsage] if T has a field that JSON would drop, such as an unexported one.
// Export the field, tag it `json:"-"`, or implement MarshalJSON and UnmarshalJSON.
//
// While an operator has paused a recurring job, a call that would start a run fails with
// [ErrPaused]. It needs no retry.
//
// If Once fails after work has run, it returns the work's own value together with the error.
func Once[T any](
	ctx context.Context, c *Client, key string,
	work func(context.Context, *Lease) (T, error), options ...JobOption,
) (result T, err error) {
	defer c.track()()
	a := c.newAcquisition("once/begin", key)
	a.body.CalledAtMs = time.Now().UnixMilli()
	for _, option := range options {
		option.applyToJob(a)
	}
	if _, isSame := a.resolvedType.(*T); a.resolver != nil && !isSame {
		return result, errorf(ErrUsage, "the resolver and the work have different result types")
	}
	if err := checkResultType(reflect.TypeFor[T]()); err != nil {
		return result, errorf(ErrUsage, "the job %q cannot run: %w", key, err)
	}
	lease, r, err := a.run(ctx)
	if err != nil {
		return result, err
	} else if lease == nil && !r.HasResult {
		return result, errorf(ErrNoResult, "%q has completed, but has no stored JSON result", key)
	} else if lease == nil {
		return decodeResult(key, r.Result, result)
	}

	stored, err := lease.runJob(ctx, &result, func(workCtx context.Context, l *Lease) (err error) {
		if result, err = work(workCtx, l); err != nil {
			return err
		}
		return l.checkNotStopped(ctx)
	})
	if err != nil || !hasInterface(reflect.TypeFor[T](), map[reflect.Type]bool{}) {
		return result, err
	}
	return decodeResult(key, stored, result)
}

// checkNotStopped returns the error of a job whose work has just returned nil, if it was told to
// stop. The error does not wrap [context.Canceled], which callers often treat as a clean shutdown.
func (l *Lease) checkNotStopped(caller context.Context) error {
	cause := l.stopCause(caller)
	if cause == nil {
		return nil
	} else if err := l.Err(); errors.Is(err, ErrLost) {
		return err
	}

	err := errorf(ErrInterrupted, "the job %q is interrupted, because its work returned after it "+
		"was told to stop (%v); check its effects, and resolve it with OnInterrupted, "+
		"`lockkeeper once mark-completed` or `lockkeeper once retry`; for work that must outlast "+
		"its caller, pass context.WithoutCancel(ctx)", l.name, cause)
	err.Interrupted = append(l.Interrupted(), l.token)
	return err
}

// stopCause reads the sources of a cancellation, because work can notice one of them before it has
// reached the work's own context.
func (l *Lease) stopCause(caller context.Context) error {
	deadline, hasDeadline := caller.Deadline()
	switch {
	case caller.Err() != nil:
		return context.Cause(caller)
	case hasDeadline && time.Until(deadline) <= 0:
		return context.DeadlineExceeded
	case l.client.open.Err() != nil:
		return errClosed()
	}
	return l.Err()
}

// decodeResult returns the value of a stored result, or onError together with the error.
func decodeResult[T any](key string, stored json.RawMessage, onError T) (T, error) {
	var result T
	decoder := json.NewDecoder(bytes.NewReader(stored))
	// In an interface value, the default of float64 would round large integers.
	decoder.UseNumber()
	if err := decoder.Decode(&result); err != nil {
		return onError, errorf(ErrNoResult,
			"%q has completed, but its result does not decode as %v: %w",
			key, reflect.TypeFor[T](), err)
	}
	return result, nil
}

// runJob runs work, which sets the value that result points to, and records the outcome.
func (l *Lease) runJob(
	ctx context.Context, result any, work Work,
) (stored json.RawMessage, err error) {
	end := outcome{Handle: *l.handle, Name: l.name, Token: l.token, Outcome: "failed"}
	// This also runs after a panic or runtime.Goexit.
	defer func() {
		switch failure := l.record(end); {
		case failure == nil:
		case end.Outcome == "completed":
			err = failure
		case errors.Is(failure, ErrLost):
			err = lostDuring(failure, err)
		default:
			l.client.logger().Warn("lockkeeper: cannot record a job's outcome", "error", failure)
		}
	}()
	isUndone, err := takeUndone(l.call(ctx, work))
	if isUndone {
		end.Outcome = "undone"
	} else if err == nil {
		// The job is also completed if the result's own encoder panics.
		end.Outcome = "completed"
		if end.Result, err = encodeResult(l.name, result); errors.Is(err, ErrUsage) {
			end.Outcome = "failed"
		}
	}
	return end.Result, err
}

// record stores an outcome, which also releases the lock. Renewals continue meanwhile.
func (l *Lease) record(end outcome) error {
	c := l.client
	if err := l.Err(); errors.Is(err, ErrLost) {
		c.release(end.Handle, false)
		return err
	}
	l.mu.Lock()
	l.isRecording = true
	l.mu.Unlock()
	queued, markSent := c.transport.untilOutage(context.Background(), c.connectTimeout)
	delivery := c.inBackground(func() *response {
		defer l.end(errReleased)
		return l.deliverOutcome(end, markSent)
	})
	var r *response
	if <-queued.Done(); !errors.Is(context.Cause(queued), ErrUnavailable) {
		r = delivery.wait(c.connectTimeout)
	}
	switch {
	case r == nil || r.repeated && r.err != nil:
		return errorf(ErrUnknownOutcome,
			"the work of %q ran, but no server has confirmed its outcome", l.name)
	case errors.Is(r.err, ErrLost):
		return l.errEndedByCluster()
	case errors.Is(r.err, ErrDenied):
		return errorf(ErrDenied, "the work of %q ran, but its outcome is not recorded: %s",
			l.name, r.err.(*Error).Message)
	}
	return r.err
}

// sendOutcome retries a denial while the lease lasts, because a new access token may arrive.
func (l *Lease) sendOutcome(end outcome, markSent func()) *response {
	c, repeated := l.client, false
	ctx, cancel := context.WithTimeout(context.Background(), cleanupLimit)
	defer cancel()
	for denials := 0; ; denials++ {
		free := c.finishing.take(ctx)
		markSent()
		r := c.deliver(ctx, "once/end", end)
		free()
		repeated = repeated || r.repeated
		if !errors.Is(r.err, ErrDenied) || !l.isHeld() {
			r.repeated = repeated
			return r
		}
		sleep(ctx, c.transport.backoff(denials))
	}
}

func (l *Lease) deliverOutcome(end outcome, markSent func()) *response {
	r := l.sendOutcome(end, markSent)
	if why := r.err; r.isMalformed() && end.Result != nil {
		// The job must complete even if a server or a proxy rejects its result.
		end.Result = nil
		if r = l.deliverOutcome(end, markSent); r.err == nil {
			return &response{err: errNotStored(end.Name, why)}
		}
	} else if r.err != nil && !r.failed {
		l.client.release(end.Handle, false).wait(cleanupWait)
	}
	return r
}

// resolve runs the resolver under the granted lock, and repeats the request with its answer.
func (a *acquisition) resolve(ctx context.Context, grant *response) *response {
	lease, err := a.newLease(ctx, grant)
	if err != nil {
		return &response{err: err}
	}
	defer lease.end(errReleased)
	answer := &outcome{Token: grant.Token, Outcome: "undone"}
	a.resolverErr = lease.call(ctx, func(ctx context.Context, l *Lease) error {
		result, isDone, err := a.resolver(ctx, l)
		if err == nil && isDone {
			answer.Outcome = "completed"
			answer.Result, err = encodeResult(l.name, result)
		}
		return cmp.Or(err, checkInputSize(l.name, a.body.Input, answer.Result))
	})
	if err := lease.Err(); errors.Is(err, ErrLost) {
		return &response{err: lostDuring(err, a.resolverErr)}
	} else if a.resolverErr != nil {
		return &response{err: a.resolverErr}
	}
	a.body.Resolution = answer
	return a.poll(ctx)
}
