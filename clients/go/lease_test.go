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
		"Deadline": func(l *Lease) bool { return !l.isHeld() },
		"renewal":  func(l *Lease) bool { l.extend(time.Now().Add(time.Hour)); return !l.isHeld() },
	} {
		client := &Client{open: context.Background(), leases: map[*Lease]struct{}{}}
		grant := &response{responseBody: responseBody{ValidMs: 3_600_000}, sentAt: time.Now()}
		lease, err := client.lockAcquisition("a", nil).newLease(client.open, grant)
		if err != nil || isLost(lease) {
			t.Fatalf("%s: a new lease is not held: %v", name, err)
		}
		if lease.deadline = time.Now(); !isLost(lease) {
			t.Errorf("%s missed the deadline", name)
		}
	}
}
