package lockkeeper

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"
)

const (
	// maxSenders is the number of requests in flight at which further calls form a batch.
	maxSenders    = 2
	maxBatchCalls = 256
	// maxBatchBytes leaves room for the calls' envelopes within the servers' limit of 64 KiB.
	maxBatchBytes = 48 << 10
	maxCallBytes  = 4 << 10
)

type attempt struct {
	ctx     context.Context
	route   string
	body    []byte
	timeout time.Duration
	done    chan *response
}

func (a attempt) isBatchable() bool {
	return !strings.HasPrefix(a.route, "once/") && len(a.body) <= maxCallBytes
}

// batchQueue collects attempts while all senders are busy. It needs no timer, because a sender
// takes the next batch as soon as its request ends.
type batchQueue struct {
	mu      sync.Mutex
	senders int
	waiting []attempt
}

// add queues an attempt, or returns true if the caller must start a sender for it.
func (q *batchQueue) add(a attempt) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.senders < maxSenders {
		q.senders++
		return true
	}
	q.waiting = append(q.waiting, a)
	return false
}

// next returns a sender's next batch. If it is empty, the sender must exit.
func (q *batchQueue) next() (batch []attempt) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for size := 0; len(q.waiting) > 0 && len(batch) < maxBatchCalls && size < maxBatchBytes; {
		if a := q.waiting[0]; a.ctx.Err() == nil {
			batch, size = append(batch, a), size+len(a.body)
		}
		q.waiting = q.waiting[1:]
	}
	if len(batch) == 0 {
		q.senders--
		q.waiting = nil
	}
	return batch
}

// drain is a sender. After a failover, it sends the remaining attempts to the new server.
func (t *transport) drain(s *server, batch []attempt) {
	for to := s; len(batch) > 0; batch, to = s.queue.next(), t.current.Load() {
		if a := batch[0]; len(batch) == 1 {
			a.done <- t.post(to, a.route, a.body, 0, a.timeout)
			continue
		}
		for i, r := range t.postBatch(to, batch) {
			batch[i].done <- r
		}
	}
}

// postBatch returns one response for each attempt.
func (t *transport) postBatch(s *server, batch []attempt) []*response {
	body, timeout := []byte(`{"calls":[`), time.Duration(0)
	for _, a := range batch {
		body = fmt.Appendf(body, `{"route":"%s","body":%s},`, a.route, a.body)
		timeout = max(timeout, a.timeout)
	}
	whole := t.post(s, "batch", append(body[:len(body)-1], "]}"...), 0, timeout)
	if whole.err == nil && len(whole.Results) != len(batch) {
		whole = s.classify("batch", whole.status, responseBody{}, whole.sentAt)
		t.observe(s, whole)
	}
	responses := make([]*response, len(batch))
	for i, a := range batch {
		if whole.err != nil {
			clone := *whole
			responses[i] = &clone
			continue
		}
		result := whole.Results[i]
		responses[i] = s.classify(a.route, result.Status, result.Body, whole.sentAt)
		t.cluster.check(s, a.route, a.body, responses[i])
		t.observe(s, responses[i])
	}
	return responses
}
