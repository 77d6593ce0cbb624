package lockkeeper

import (
	"context"
	"slices"
	"sync/atomic"
	"time"
)

// lane is the server that one kind of request currently uses.
type lane struct{ atomic.Pointer[server] }

// post sends one HTTP request. While no response arrives, it sends copies on new connections to the
// following addresses, because a load balancer can choose the same silent server several times.
func (t *transport) post(l *lane, a attempt) *response {
	first, delay := l.Load(), max(a.timeout/4, 2*time.Duration(t.latency.Load()))
	if a.wait > firstWait {
		ctx, cancel := context.WithTimeout(context.Background(), a.wait+delay)
		defer cancel()
		return first.post(ctx, a.route, a.body)
	}
	ctx, cancel := context.WithTimeout(context.Background(), a.timeout)
	defer cancel()
	answers := make(chan *response, 1)
	sendCopy := func(to *server) {
		if r := to.post(ctx, a.route, a.body); !r.failed && offer(answers, r) {
			t.move(l, first, to)
			cancel()
		} else {
			to.pool.CloseIdleConnections()
		}
	}
	copies := time.AfterFunc(delay, func() {
		if l == &t.calls && ctx.Err() == nil {
			t.outage.CompareAndSwap(nil, first.unreachable(context.DeadlineExceeded).err.(*Error))
		}
		for to := first; ctx.Err() == nil; sleep(ctx, delay) {
			to = t.successor(to)
			go sendCopy(to)
		}
	})
	r := first.post(ctx, a.route, a.body)
	isCopied := !copies.Stop()
	if !offer(answers, r) {
		r = <-answers
	}
	if r.repeated = isCopied; !r.failed {
		t.latency.Store(int64(time.Since(r.sentAt)))
	}
	return r
}

func offer(channel chan<- *response, r *response) bool {
	select {
	case channel <- r:
		return true
	default:
		return false
	}
}

// failOver moves to the next address, unless a concurrent failure has already done so.
func (t *transport) failOver(l *lane, from *server) {
	if l.Load() == from {
		t.move(l, from, t.successor(from))
	}
}

// move keeps the connections through a load balancer while some of them respond. New connections
// could reach the failed server again.
func (t *transport) move(l *lane, from, to *server) {
	isSame := to.target.token == from.target.token && to.target.detour == "" &&
		slices.Equal(to.target.addresses, from.target.addresses)
	if isSame && from.hasAnsweredWithin(t.baseTimeout) || !l.CompareAndSwap(from, to) {
		from = to
	}
	from.pool.CloseIdleConnections()
}

func (t *transport) successor(from *server) *server {
	fresh, err := t.load()
	if err != nil {
		// A file may be incomplete while it is being replaced.
		fresh = from.target
	}
	return newServer(t.cluster.withDetour(fresh), from.turn+1)
}
