package lockkeeper

import (
	"context"
	"time"
)

// Holder describes the holder of a lock. It may have lost the lock since, so only its fencing token
// is safe to rely on.
type Holder struct {
	Token uint64
	// Purpose is the text of the holder's [Purpose] option, such as its address.
	Purpose             string
	Host, User, Program string
	PID                 int
}

// holderBody is the HTTP API's form of a [Holder].
type holderBody struct {
	Token   uint64
	Purpose string
	Owner   Holder
}

// Leader returns the holder of a lock, or nil if the lock is free. Of several holders, it returns
// the oldest. It waits for a server until ctx ends, or for the connect timeout.
func (c *Client) Leader(ctx context.Context, name string) (*Holder, error) {
	ctx, finish := c.whileOpen(ctx)
	leader, err := c.observe(ctx, name, nil, 0, c.connectTimeout)
	return leader, finish(err)
}

// Observe calls notify with the result of [Client.Leader], and again whenever that changes. It can
// skip a leader whose term is brief. It continues through outages, and returns when ctx ends, the
// client is closed, or a request fails permanently.
func (c *Client) Observe(ctx context.Context, name string, notify func(leader *Holder)) error {
	ctx, finish := c.whileOpen(ctx)
	defer finish(nil)
	var known *Holder
	for wait := time.Duration(0); ; wait = c.interval() {
		leader, err := c.observe(ctx, name, known, wait, 0)
		if err != nil {
			return finish(err)
		}
		if wait == 0 || leader.token() != known.token() {
			known = &Holder{Token: leader.token()}
			notify(leader)
		}
	}
}

func (c *Client) observe(
	ctx context.Context, name string, known *Holder, wait, limit time.Duration,
) (*Holder, error) {
	if err := checkName(name); err != nil {
		return nil, err
	}
	body := func(wait time.Duration) []byte {
		fields := map[string]any{"name": name, "token": known.token(), "wait_ms": wait.Milliseconds()}
		return mustMarshal(fields)
	}
	r := c.transport.call(ctx, request{"observe", body, wait, limit})
	if r.err != nil || r.Holder == nil {
		return nil, r.err
	}
	leader := r.Holder.Owner
	leader.Token, leader.Purpose = r.Holder.Token, r.Holder.Purpose
	return &leader, nil
}

func (h *Holder) token() uint64 {
	if h == nil {
		return 0
	}
	return h.Token
}
