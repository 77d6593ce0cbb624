package lockkeeper

import (
	"context"
	"net"
	"time"
)

// A server is distant if a connection to it takes twice as long as one to another server, plus this
// margin.
const distanceMargin = 10 * time.Millisecond

// preferNearest moves a new client to the nearest address of its URL, if its first response has
// come from a distant server. If the nearest server is unusable, the client fails over as usual.
func (t *transport) preferNearest(r *response) {
	from := r.from
	if t.hasChosenServer.Swap(true) || from.turn > 0 || len(from.target.addresses) < 2 ||
		time.Since(r.sentAt) < distanceMargin {
		return
	}

	go t.moveToNearest(from, connectTime)
}

// moveToNearest moves only the calls. Renewals start with the address that the calls use.
func (t *transport) moveToNearest(from *server, measure measurement) {
	if index := nearest(from.target.addresses, measure); index > 0 {
		t.move(&t.calls, from, newServer(from.target, index))
	}
}

// measurement returns how long a connection to an address takes.
type measurement func(ctx context.Context, address string) time.Duration

// nearest returns the index of the nearest address, or 0 unless the first address is distant.
func nearest(addresses []string, measure measurement) int {
	ctx, cancel := context.WithTimeout(context.Background(), surveyTimeout)
	defer cancel()
	type sample struct {
		index int
		took  time.Duration
	}
	samples := make(chan sample, len(addresses))
	for index, address := range addresses {
		// The second connection rules out a slow name lookup or a pause of the process.
		go func() { samples <- sample{index, min(measure(ctx, address), measure(ctx, address))} }()
	}

	best := sample{0, surveyTimeout}
	for {
		switch next := <-samples; {
		case next.index == 0 && next.took > 2*best.took+distanceMargin:
			return best.index
		case next.index == 0:
			return 0
		case next.took < best.took:
			best = next
		}
	}
}

// connectTime returns [surveyTimeout] after a failure.
func connectTime(ctx context.Context, address string) time.Duration {
	begun := time.Now()
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return surveyTimeout
	}
	defer conn.Close()
	return time.Since(begun)
}
