package lockkeeper

import (
	"context"
	"time"
)

const (
	// cleanupLimit is far above the TTL, because servers restart all TTLs after an outage.
	cleanupLimit = 10 * time.Minute
	// maxCleanups bounds the requests that are retried for that long.
	maxCleanups = 10_000
	// cleanupWait lets a release finish before a program exits after a cancelled call.
	cleanupWait = 250 * time.Millisecond
)

type handleBody struct {
	Handle string `json:"handle"`
	Undo   bool   `json:"undo,omitempty"`
}

// pending is a request that continues when its caller stops waiting.
type pending struct {
	done     chan struct{}
	response *response
}

func (c *Client) inBackground(send func() *response) *pending {
	p, untrack := &pending{done: make(chan struct{})}, c.track()
	go func() {
		defer untrack()
		p.response = send()
		close(p.done)
	}()
	return p
}

// wait returns nil unless a definite response arrives in time.
func (p *pending) wait(timeout time.Duration) *response {
	// A response that has arrived wins against a limit that has passed.
	if _, ok := receive(p.done, max(timeout, time.Millisecond)); !ok || p.response.failed {
		return nil
	}
	return p.response
}

// deliver sends a request that ends a handle. ctx must be independent of the caller's context.
func (c *Client) deliver(ctx context.Context, route string, body any) *response {
	req := request{route: route, body: fixed(mustMarshal(body)), limit: cleanupLimit}
	if c.cleanups.Add(1) > maxCleanups {
		req.limit = c.connectTimeout
	}
	defer c.cleanups.Add(-1)
	return c.transport.call(ctx, req)
}

func (c *Client) release(handle string, undo bool) *pending {
	ctx, body := context.Background(), handleBody{handle, undo}
	return c.inBackground(func() *response { return c.deliver(ctx, "release", body) })
}
