package lockkeeper

import (
	"context"
	"net/http"
	"runtime"
	"sync"
	"time"
)

const (
	// maxSenders bounds the batches in flight. A call that is held back would also delay those that
	// have been sent, because the leader waits for it before it commits them.
	maxSenders    = 8
	maxBatchCalls = 256
	// maxBatchBytes leaves room for the calls' envelopes within the servers' limit of 64 KiB.
	maxBatchBytes = 48 << 10
	maxCallBytes  = 4 << 10
)

type attempt struct {
	ctx           context.Context
	route         string
	body          []byte
	wait, timeout time.Duration
	done          chan *response
}

// batchQueue collects the attempts of concurrent goroutines, without a timer.
type batchQueue struct {
	mu      sync.Mutex
	senders int
	// isCollecting means that a sender is about to take the waiting attempts.
	isCollecting bool
	waiting      []attempt
}

// flush queues attempts, and starts a sender if one is needed and allowed.
func (t *transport) flush(finishedSenders int, attempts ...attempt) {
	q := &t.queue
	q.mu.Lock()
	defer q.mu.Unlock()
	q.senders, q.waiting = q.senders-finishedSenders, append(q.waiting, attempts...)
	if len(q.waiting) > 0 && !q.isCollecting && q.senders < maxSenders {
		q.senders, q.isCollecting = q.senders+1, true
		go func() {
			batch := q.collect()
			t.flush(0)
			t.send(batch)
			t.flush(1)
		}()
	}
}

// collect first yields to the goroutines that the last response has woken, while they add attempts.
func (q *batchQueue) collect() (batch []attempt) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for seen := 0; seen < len(q.waiting) && len(q.waiting) < maxBatchCalls; {
		seen = len(q.waiting)
		q.mu.Unlock()
		runtime.Gosched()
		q.mu.Lock()
	}
	for size := 0; len(q.waiting) > 0 && len(batch) < maxBatchCalls && size < maxBatchBytes; {
		if a := q.waiting[0]; a.ctx.Err() == nil {
			batch, size = append(batch, a), size+len(a.body)
		}
		q.waiting = q.waiting[1:]
	}
	q.isCollecting = false
	return batch
}

func (t *transport) send(batch []attempt) {
	if len(batch) < 2 {
		for _, a := range batch {
			a.done <- t.postOne(a)
		}
		return
	}
	for i, r := range t.postBatch(&t.calls, batch) {
		if a := batch[i]; r.failed || !r.isMalformed() {
			a.done <- r
		} else {
			// The cause may be the batch itself, such as the size of its response.
			go func() {
				alone := t.postOne(a)
				alone.repeated = alone.repeated || r.repeated
				a.done <- alone
			}()
		}
	}
}

func (r *response) isMalformed() bool {
	return r.status == http.StatusBadRequest || r.status == http.StatusRequestEntityTooLarge
}

// postBatch returns one response for each attempt.
func (t *transport) postBatch(l *lane, batch []attempt) []*response {
	all := attempt{route: "batch", body: []byte(`{"calls":[`)}
	for _, a := range batch {
		all.body = append(append(all.body, `{"route":"`...), a.route...)
		all.body = append(append(append(all.body, `","body":`...), a.body...), "},"...)
		all.timeout = max(all.timeout, a.timeout)
	}
	all.body = append(all.body[:len(all.body)-1], "]}"...)
	whole := t.post(l, all)
	if whole.err == nil && len(whole.Results) != len(batch) {
		whole.responseBody = responseBody{}
		whole.classify(all.route)
	}
	if whole.err != nil {
		t.judge(l, all, whole)
	}
	responses := make([]*response, len(batch))
	for i, a := range batch {
		r := *whole
		if responses[i] = &r; whole.err == nil {
			r.status, r.responseBody = whole.Results[i].Status, whole.Results[i].Body
			r.classify(a.route)
			t.judge(l, a, &r)
		}
	}
	return responses
}
