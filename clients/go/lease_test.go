package lockkeeper

import (
	"context"
	"errors"
	"testing"
	"time"
)

func TestChecksDetectTheDeadlineWithoutATimer(t *testing.T) {
	for name, isLost := range map[string]func(*Lease) bool{
		"Err":      func(l *Lease) bool { return errors.Is(l.Err(), ErrLost) },
		"Context":  func(l *Lease) bool { return l.Context().Err() != nil },
		"Done":     func(l *Lease) bool { return isClosed(l.Context().Done()) },
		"Lost":     func(l *Lease) bool { return isClosed(l.Lost()) },
		"Deadline": func(l *Lease) bool { return !l.isHeld() },
		"renewal":  func(l *Lease) bool { l.extend(time.Now().Add(time.Hour)); return !l.isHeld() },
	} {
		lease := newTestLease(t)
		if isLost(lease) {
			t.Fatalf("%s: a new lease is not held", name)
		}
		if lease.deadline = time.Now(); !isLost(lease) {
			t.Errorf("%s missed the deadline", name)
		}
	}
}

func TestWorkUnderTheContextOfItsOwnLeaseDetectsTheDeadline(t *testing.T) {
	lease := newTestLease(t)
	lease.call(lease.Context(), func(ctx context.Context, _ *Lease) error {
		if lease.deadline = time.Now(); !isClosed(ctx.Done()) {
			t.Error("Done missed the deadline")
		}
		return nil
	})
}

func newTestLease(t *testing.T) *Lease {
	client := &Client{open: context.Background(), leases: map[*Lease]struct{}{}}
	grant := &response{responseBody: responseBody{ValidMs: 3_600_000}, sentAt: time.Now()}
	lease, err := client.lockAcquisition("a", nil).newLease(client.open, grant)
	if err != nil {
		t.Fatal(err)
	}
	return lease
}

func isClosed(channel <-chan struct{}) bool {
	select {
	case <-channel:
		return true
	default:
		return false
	}
}
