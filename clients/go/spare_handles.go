package lockkeeper

import (
	"context"
	"time"
)

// maxSpares bounds the unused handles of a client, because each one is a session.
const maxSpares = maxSetNames

// spareHandles are opened together with the first handle of a set, which saves a commit.
type spareHandles struct {
	client  *Client
	opening chan *pending
	cancel  context.CancelFunc
}

func (c *Client) openSpares(ctx context.Context, count int, limit time.Duration) *spareHandles {
	ctx, cancel := context.WithCancel(ctx)
	open := func() *response {
		free, err := c.admit(ctx, limit)
		if err != nil {
			return &response{err: err}
		}
		defer free()
		return c.openHandle(ctx, limit)
	}

	s := &spareHandles{client: c, opening: make(chan *pending, count), cancel: cancel}
	defer close(s.opening)
	for range count {
		if c.spares.Add(1) > maxSpares {
			c.spares.Add(-1)
			break
		}
		s.opening <- c.inBackground(open)
	}
	return s
}

// next returns nil if no handle is left.
func (s *spareHandles) next() *pending {
	spare := <-s.opening
	if spare != nil {
		s.client.spares.Add(-1)
	}
	return spare
}

// take returns the response with an unused handle, which may have expired, or else nil.
func (s *spareHandles) take(ctx context.Context) *response {
	if s == nil {
		return nil
	}

	if spare := s.next(); spare != nil {
		select {
		case <-spare.done:
			if spare.response.err == nil {
				return spare.response
			}
		case <-ctx.Done():
			s.client.releaseSpare(spare)
		}
	}
	return nil
}

// release releases the unused handles in the background.
func (s *spareHandles) release() {
	for spare := s.next(); spare != nil; spare = s.next() {
		s.client.releaseSpare(spare)
	}
}

// close also abandons the requests that have no response yet. Their handles expire.
func (s *spareHandles) close() {
	s.release()
	time.AfterFunc(cleanupWait, s.cancel)
}

func (c *Client) releaseSpare(spare *pending) {
	c.inBackground(func() *response {
		if <-spare.done; spare.response.err == nil {
			c.release(spare.response.Handle, false)
		}
		return spare.response
	})
}
