package lockkeeper

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"time"
	"unicode/utf8"
)

const (
	// firstWait makes the first request report its queue position at once.
	firstWait = time.Millisecond
	// outageGrace is how long a request may take beyond the call's wait limit.
	outageGrace = 5 * time.Second
	// maxRefreshes bounds the repetitions of a late grant, so that a slow cluster makes progress.
	maxRefreshes = 2
	maxReplaces  = 64
)

// acquireBody is the request of `acquire` and `once/begin`.
type acquireBody struct {
	Handle        string          `json:"handle"`
	Open          json.RawMessage `json:"open,omitempty"`
	Name          string          `json:"name"`
	TTLMs         int64           `json:"ttl_ms"`
	WaitMs        int64           `json:"wait_ms"`
	Purpose       string          `json:"purpose,omitempty"`
	Mode          string          `json:"mode,omitempty"`
	Permits       map[string]int  `json:"permits,omitempty"`
	Input         json.RawMessage `json:"input,omitempty"`
	Schedule      *string         `json:"schedule,omitempty"`
	Zone          *string         `json:"tz,omitempty"`
	StartDelayMs  *int64          `json:"start_delay_ms,omitempty"`
	EveryMs       *int64          `json:"every_ms,omitempty"`
	SelfRepairing bool            `json:"self_repairing,omitempty"`
	KeepMs        *int64          `json:"keep_ms,omitempty"`
	Again         bool            `json:"again,omitempty"`
	Resolve       bool            `json:"resolve,omitempty"`
	Resolution    *outcome        `json:"resolution,omitempty"`
	Replaces      []string        `json:"replaces,omitempty"`
	CalledAtMs    int64           `json:"called_at_ms,omitempty"`
	SentAtMs      int64           `json:"sent_at_ms,omitempty"`
}

type openJobBody struct {
	Name  string          `json:"name"`
	Input json.RawMessage `json:"input,omitempty"`
	Open  json.RawMessage `json:"open"`
}

// acquisition is one call for a lock or a job, up to the start of its work.
type acquisition struct {
	client *Client
	route  string
	body   acquireBody
	// invalid is the error of an option.
	invalid error
	// isBare means that the lease is returned to the caller instead of passed to a callback.
	isBare, isTry bool
	waitUntil     time.Time
	onWait        func(position int)
	resolver      func(context.Context, *Lease) (result any, isDone bool, err error)
	resolvedType  any
	// resolverErr ends the call whatever its code, which may concern another lock.
	resolverErr error
	// freeSlot is called after each response.
	freeSlot func()
}

func (c *Client) newAcquisition(route, name string) *acquisition {
	body := acquireBody{Name: name, TTLMs: c.ttl.Milliseconds()}
	return &acquisition{client: c, route: route, body: body}
}

func (c *Client) lockAcquisition(name string, options []LockOption) *acquisition {
	a := c.newAcquisition("acquire", name)
	for _, option := range options {
		option.applyToLock(a)
	}
	return a
}

func (a *acquisition) isJob() bool { return a.route == "once/begin" }

func (a *acquisition) isRecurring() bool { return a.body.Schedule != nil || a.body.EveryMs != nil }

func (a *acquisition) isSemaphore() bool { return a.body.Permits != nil }

// run returns the last response and its lease. A job that has already completed has no lease.
func (a *acquisition) run(caller context.Context) (*Lease, *response, error) {
	if err := a.validate(caller); err != nil {
		return nil, nil, err
	}
	ctx, finish := a.client.whileOpen(caller)
	defer finish(nil)
	for losses := 0; ; losses++ {
		lease, r, err := a.useNewHandle(ctx, losses == 0)
		switch {
		case err == nil || a.resolverErr != nil:
			return lease, r, err
		case ctx.Err() != nil:
			return nil, nil, finish(err)
		case !errors.Is(err, ErrLost):
			return nil, nil, err
		case losses >= maxRefreshes && a.isPastLimit():
			return nil, nil, errorf(ErrUnavailable,
				"cannot acquire %q: the cluster responds too slowly for the TTL", a.body.Name)
		}
		if a.isJob() {
			replaces := append(a.body.Replaces, a.body.Handle)
			a.body.Replaces = replaces[max(0, len(replaces)-maxReplaces):]
		}
		sleep(ctx, a.client.transport.backoff(losses))
	}
}

func (a *acquisition) validate(ctx context.Context) error {
	name := a.body.Name
	outer, isNested := ctx.Value(leaseKey{a.client, name}).(*Lease)
	switch {
	case a.client.open.Err() != nil:
		return errClosed()
	case isNested && !a.isTry && outer.isHeld() && !(outer.isSemaphore && a.isSemaphore()):
		return errorf(ErrUsage, "the caller already holds %q, and locks are not reentrant", name)
	}
	return cmp.Or(checkName(name), a.invalid, checkInputSize(name, a.body.Input, nil), ctx.Err())
}

// checkName rejects bytes that the JSON encoder would replace, which could merge different names.
func checkName(name string) error {
	if !utf8.ValidString(name) {
		return errorf(ErrBadRequest, "the name %q is not valid UTF-8", name)
	}
	return nil
}

func (a *acquisition) useNewHandle(
	ctx context.Context, isFirst bool,
) (lease *Lease, r *response, err error) {
	if a.freeSlot, err = a.client.admit(ctx, a.outageLimit(0)); err != nil {
		return nil, nil, err
	}
	defer a.freeSlot()

	if r = a.open(ctx, isFirst); r.err != nil {
		return nil, r, r.err
	} else if r.Completed != nil {
		r.responseBody = *r.Completed
		return nil, r, nil
	}
	a.body.Handle, a.body.Resolution = r.Handle, nil
	isCreated := a.body.Open != nil

	// This also runs if a callback panics.
	defer func() {
		if lease == nil && !r.endsHandle() {
			a.client.release(a.body.Handle, a.isJob()).wait(cleanupWait)
		} else if isCreated && r.isReplay() && r.repeated {
			// A replay opens no session, so an earlier attempt still could.
			a.client.release(a.body.Handle, true)
		}
	}()
	for r = a.poll(ctx); r.err == nil && r.MustResolve; {
		r = a.resolve(ctx, r)
	}
	for _, warning := range r.Warnings {
		a.client.logger().Warn("lockkeeper: "+warning, "key", a.body.Name)
	}
	if r.err != nil || r.isReplay() {
		return nil, r, r.err
	}
	lease, err = a.newLease(ctx, r)
	return lease, r, err
}

// open returns a new handle, or the result of a completed one-time job.
func (a *acquisition) open(ctx context.Context, isFirst bool) *response {
	a.body.Open = nil
	if isFirst && !a.isRecurring() {
		if handle := a.client.transport.createHandle(); handle != "" {
			a.body.Open = a.client.openBody
			return &response{Handle: handle}
		}
	}

	if a.isJob() && !a.isRecurring() {
		body := mustMarshal(openJobBody{a.body.Name, a.body.Input, a.client.openBody})
		r := a.client.transport.call(ctx, request{"once/open", fixed(body), 0, a.outageLimit(0)})

		// The input and the owner may exceed the size limit only together.
		if r.status != http.StatusRequestEntityTooLarge {
			return r
		}
	}
	return a.client.openHandle(ctx, a.outageLimit(0))
}

// poll repeats the request until it is granted or fails.
func (a *acquisition) poll(ctx context.Context) *response {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var pacer pacer
	wait, position, refreshes := firstWait, 0, 0
	for {
		r := a.send(ctx, wait)
		a.freeSlot()
		if a.body.Open != nil && r.rejectsOpening(a.body.Handle) {
			r.err = errorf(ErrLost, "the handle was not opened: %v", r.err)
		}
		wait, a.body.Open = firstWait, nil
		switch {
		case r.err == nil && !r.isReplay():
			if remaining(r.deadline(), time.Now()) >= a.client.ttl/2 || refreshes == maxRefreshes {
				r.err = ctx.Err()
				return r
			}
			refreshes++
		case r.Position == nil:
			return r
		case *r.Position > 0:
			if a.onWait != nil && position != *r.Position {
				a.onWait(*r.Position)
			}
			if position = *r.Position; a.isPastLimit() {
				r.err = errorf(ErrTimeout, "the wait limit has passed: %s", r.Error.Message)
				return r
			}
			wait, a.freeSlot = pacer.pace(ctx, position, a)
		}
	}
}

func (a *acquisition) send(ctx context.Context, wait time.Duration) *response {
	if a.isTry {
		wait = 0
	}
	body := func(wait time.Duration) []byte {
		a.body.WaitMs = wait.Milliseconds()
		if a.isJob() {
			a.body.SentAtMs = time.Now().UnixMilli()
		}
		return mustMarshal(&a.body)
	}
	return a.client.transport.call(ctx, request{a.route, body, wait, a.outageLimit(wait)})
}

func (a *acquisition) isPastLimit() bool {
	return !a.waitUntil.IsZero() && time.Until(a.waitUntil) <= 0
}

func (a *acquisition) nextWait() time.Duration {
	if a.waitUntil.IsZero() {
		return a.client.interval()
	}
	return min(max(time.Until(a.waitUntil), 0)+firstWait, a.client.interval())
}

// outageLimit returns the limit of a request that stays in the queue for at most wait.
func (a *acquisition) outageLimit(wait time.Duration) (limit time.Duration) {
	if !a.waitUntil.IsZero() {
		limit = max(time.Until(a.waitUntil), 0) + outageGrace
	}
	own := max(a.client.connectTimeout+wait, a.client.connectTimeout) // The sum can overflow.
	if a.client.limitsWaiters && (a.isTry || limit == 0 || own < limit) {
		return own
	}
	return limit
}
