package lockkeeper

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestClientLeavesOnlyADistantFirstAddress(t *testing.T) {
	measure := func(ctx context.Context, address string) time.Duration {
		took, err := time.ParseDuration(address)
		if err != nil {
			return surveyTimeout
		}
		sleep(ctx, took)
		return min(took, surveyTimeout)
	}

	for addresses, want := range map[string]int{
		"80ms 12ms 1ms": 2, "12ms 100us 1h": 1, "70ms refused 12ms": 2,
		"5ms 100us": 0, "80ms 70ms": 0, "1ms 1h": 0, "70ms refused": 0,
	} {
		synctest.Test(t, func(t *testing.T) {
			if got := nearest(strings.Fields(addresses), measure); got != want {
				t.Errorf("%s: got %d, want %d", addresses, got, want)
			}
		})
	}
}

func TestNewClientMovesItsCallsAndRenewalsToTheNearestAddress(t *testing.T) {
	client, err := ConnectLazy("lockkeeper://127.0.0.1:1,127.0.0.1:2")
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	transport := client.transport
	measure := func(ctx context.Context, address string) time.Duration {
		took := map[string]time.Duration{"127.0.0.1:1": 80 * time.Millisecond}[address]
		sleep(ctx, took)
		return took
	}

	synctest.Test(t, func(*testing.T) { transport.moveToNearest(transport.calls.Load(), measure) })
	for _, s := range []*server{transport.calls.Load(), transport.renewalServer()} {
		if s.address != "127.0.0.1:2" {
			t.Errorf("the client uses %s", s.address)
		}
	}
}
