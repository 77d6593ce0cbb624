package integration

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"maps"
	"math/big"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	lk "lockkeeper"
)

type payment struct {
	Order string
	cents int
}

// writeOnly has no UnmarshalJSON, so a replay would ignore what it has stored.
type writeOnly struct{ cents int }

func (w writeOnly) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]int{"cents": w.cents})
}

// message has the layout of generated protobuf code.
type message struct {
	state     *int
	ID        string `protobuf:"bytes,1,opt,name=id,proto3" json:"id,omitempty"`
	sizeCache int32
}

func (*message) ProtoMessage() {}

type opaqueMessage struct {
	state  *int
	hidden string `protobuf:"bytes,1,opt,name=id"`
}

func (*opaqueMessage) ProtoMessage() {}

type (
	order    struct{ ID int }
	customer struct{ ID int }
	// Neither ID is encoded.
	ambiguous struct {
		order
		customer
	}
	// Only the time is encoded.
	event struct {
		time.Time
		ID int
	}
)

// refusesType checks that a job with value's type neither runs nor affects its key.
func refusesType[T any](t *testing.T, client *lk.Client, value T, remedy string) {
	t.Helper()
	key := rand.Text()
	_, err := lk.Once(ctx, client, key, func(context.Context, *lk.Lease) (T, error) {
		t.Errorf("the work ran for %T", value)
		return value, nil
	})
	if !errors.Is(err, lk.ErrUsage) || !strings.Contains(err.Error(), remedy) {
		t.Errorf("%T: got %v, want ErrUsage with %q", value, err, remedy)
		return
	}
	equal(t, once(t, client, key, 1), 1)
}

func TestLazyResultDoesNotCompleteAJob(t *testing.T) {
	_, client := start(t, longTTL)
	const remedy = "collect its values"
	items, pairs, channel := slices.Values([]int{1}), maps.All(map[int]int{}), make(<-chan int)
	refusesType(t, client, items, remedy)
	refusesType(t, client, pairs, remedy)
	refusesType(t, client, channel, remedy)
	refusesType(t, client, []struct{ Rows iter.Seq[int] }{{items}}, remedy)
	refusesType(t, client, func() {}, "return data")
	for i, value := range []any{items, pairs, channel, map[string]any{"rows": items}} {
		is(t, errOf(lk.Once(ctx, client, fmt.Sprint(i), returns(value, nil))), lk.ErrUsage)
		is(t, errOf(lk.Once(ctx, client, fmt.Sprint(i), returns(1, nil))), lk.ErrInterrupted)
	}
}

func TestResultTypeThatLosesDataIsRejectedBeforeTheWork(t *testing.T) {
	_, client := start(t, longTTL)
	refusesType(t, client, payment{"a", 1}, "payment.cents; export it")
	refusesType(t, client, map[string][]*payment{}, "payment.cents")
	refusesType(t, client, struct{ payment }{}, "payment.cents")
	refusesType(t, client, writeOnly{1}, "UnmarshalJSON")
	refusesType(t, client, &opaqueMessage{}, "opaqueMessage.hidden")
	refusesType(t, client, ambiguous{}, `share the name "ID"`)
}

func TestValueThatLosesDataIsNeitherAnInputNorAStoredResult(t *testing.T) {
	_, client := start(t, longTTL)
	type wrapper struct {
		*message
		cents int
	}
	for i, value := range []any{
		payment{"a", 1}, []any{&payment{"a", 1}}, &opaqueMessage{hidden: "a"}, wrapper{cents: 1},
		ambiguous{order: order{1}}, event{time.Now(), 1}, &event{ID: 1}, url.URL{User: url.User("a")},
	} {
		key := fmt.Sprint(i)
		is(t, errOf(lk.Once(ctx, client, key, returns(1, nil), lk.Input(value))), lk.ErrBadRequest)
		is(t, errOf(lk.Once(ctx, client, key, returns(value, nil))), lk.ErrNoResult)
		is(t, errOf(lk.Once(ctx, client, key, returns(value, errWork))), lk.ErrNoResult)
	}
	equal(t, once(t, client, "zero", 1, lk.Input(payment{Order: "a"})), 1)
}

func TestOrdinaryTypesAreReplayed(t *testing.T) {
	_, client := start(t, longTTL)
	type record struct {
		_ struct{}
		order
		ID      string
		At      time.Time
		Day     struct{ time.Time }
		Amount  big.Int
		Address netip.Addr
		Link    *url.URL
		Message *message
		Next    *record
		mu      sync.Mutex
		cache   chan int `json:"-"`
	}
	value := &record{
		ID: "a", At: time.Now(), Day: struct{ time.Time }{time.Now()}, Amount: *big.NewInt(7),
		Address: netip.IPv6Loopback(), Link: must(url.Parse("https://example.com/a")),
		Message: &message{new(1), "b", 2}, Next: &record{}, cache: make(chan int),
	}
	value.mu.Lock()
	is(t, errOf(lk.Once(ctx, client, "a", returns(value, nil), lk.Input(value))), nil)
	replay, err := lk.Once(ctx, client, "a", returns[*record](nil, errWork), lk.Input(value))
	is(t, err, nil)
	equal(t, string(must(json.Marshal(replay))), string(must(json.Marshal(value))))
}
