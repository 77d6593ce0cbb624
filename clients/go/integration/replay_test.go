package integration

import (
	"crypto/rand"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"math/big"
	"net/netip"
	"net/url"
	"reflect"
	"strings"
	"sync"
	"testing"
	"time"

	lk "lockkeeper"
)

type (
	// Plain and the other exported types can be embedded as pointers, which the decoder must set.
	Plain   struct{ ID int }
	Other   struct{ ID int }
	partial struct{ Order, cents int }
	amount  int

	// money has an encoder and a decoder, and printed has only an encoder.
	money   struct{ cents int }
	printed struct{ cents int }

	tree struct {
		ID       int
		Children []*tree
	}

	// message has the layout that protoc-gen-go generates. opaque keeps its data private.
	message struct {
		state         struct{ info *int }
		ID            int `json:"id,omitempty"`
		unknownFields []byte
		sizeCache     int32
	}
	opaque struct {
		state        struct{ info *int }
		xxx_hidden_I int
	}
)

func (m money) MarshalJSON() ([]byte, error)     { return json.Marshal(m.cents) }
func (m *money) UnmarshalJSON(data []byte) error { return json.Unmarshal(data, &m.cents) }
func (p printed) MarshalJSON() ([]byte, error)   { return fmt.Appendf(nil, `{"c":%d}`, p.cents), nil }
func (*message) ProtoMessage()                   {}
func (*opaque) ProtoMessage()                    {}

// replays checks that value is accepted as an input, and that a replay equals it.
func replays[T any](t *testing.T, client *lk.Client, value T) {
	t.Helper()
	key := rand.Text()
	var zero T
	for _, returned := range []T{value, zero} {
		result, err := lk.Once(ctx, client, key, returns(returned, nil), lk.Input(&value))
		if err != nil || !reflect.DeepEqual(result, value) {
			t.Errorf("%T: got %+v, %v; want %+v", value, result, err, value)
		}
	}
}

func refusesInput(t *testing.T, client *lk.Client, value any, text string) {
	t.Helper()
	key := rand.Text()
	_, err := lk.Once(ctx, client, key, returns(0, errWork), lk.Input(value))
	if !errors.Is(err, lk.ErrBadRequest) || !strings.Contains(err.Error(), text) {
		t.Errorf("%T: got %v, want ErrBadRequest with %q", value, err, text)
		return
	}
	equal(t, once(t, client, key, 1), 1)
}

func refuses[T any](t *testing.T, client *lk.Client, value T, text string) {
	t.Helper()
	refusesType(t, client, value, text)
	refusesInput(t, client, value, text)
}

func replaysAnywhere[T any](t *testing.T, client *lk.Client, value T) {
	t.Helper()
	replays(t, client, value)
	replays(t, client, &value)
	replays(t, client, []T{value})
	replays(t, client, [1]T{value})
	replays(t, client, map[string]*T{"a": &value})
	replays(t, client, struct{ Field T }{value})
}

// refusesAnywhere uses empty values, because the refusal must not depend on the data.
func refusesAnywhere[T any](t *testing.T, client *lk.Client, text string) {
	t.Helper()
	var zero T
	refuses(t, client, zero, text)
	refuses(t, client, (*T)(nil), text)
	refuses(t, client, []T{}, text)
	refuses(t, client, [1]T{}, text)
	refuses(t, client, map[string]*T{}, text)
	refuses(t, client, struct{ Field T }{}, text)
}

func TestReplayEqualsTheFirstResult(t *testing.T) {
	_, client := start(t, longTTL)
	type guarded struct {
		sync.RWMutex
		mu *sync.Mutex
		_  [0]func()
		ID int
	}
	type ignoring struct {
		ID      int
		cache   int     `json:"-"`
		Details partial `json:"-"`
		partial `json:"-"`
	}
	type replacing struct {
		Plain
		ID string
	}
	type renaming struct {
		*Plain
		Other `json:"other"`
	}
	type standard struct {
		At      time.Time
		Address netip.Addr
		Total   big.Int
		Note    sql.NullString
		Raw     json.RawMessage
	}

	replaysAnywhere(t, client, money{1999})
	replaysAnywhere(t, client, url.URL{Scheme: "file", Path: "/invoices/57"})
	replaysAnywhere(t, client, tree{1, []*tree{{ID: 2}}})
	replaysAnywhere(t, client, &message{ID: 7})
	replaysAnywhere(t, client, &guarded{ID: 7})
	replaysAnywhere(t, client, ignoring{ID: 7})
	replaysAnywhere(t, client, replacing{ID: "7"})
	replaysAnywhere(t, client, renaming{&Plain{1}, Other{2}})
	replaysAnywhere(t, client, standard{
		time.Unix(7, 0).UTC(), netip.IPv6Loopback(), *big.NewInt(7),
		sql.NullString{String: "a", Valid: true}, json.RawMessage("7"),
	})
}

// decodesAs checks that the first call and a replay both turn value into want.
func decodesAs[T any](t *testing.T, client *lk.Client, value, want T) {
	t.Helper()
	key := rand.Text()
	for _, failure := range []error{nil, errWork} {
		result, err := lk.Once(ctx, client, key, returns(value, failure))
		if err != nil || !reflect.DeepEqual(result, want) {
			t.Errorf("%T: got %#v, %v; want %#v", value, result, err, want)
		}
	}
}

func TestFirstCallReceivesTheDecodedResult(t *testing.T) {
	_, client := start(t, longTTL)
	type (
		object = map[string]any
		report struct {
			At      time.Time
			Details any
			Cache   int `json:"-"`
		}
	)
	seven, at := json.Number("7"), time.Unix(7, 0).UTC()

	for _, pair := range [][2]any{
		{7, seven}, {7.0, seven}, {int64(1<<53 + 1), json.Number("9007199254740993")},
		{Plain{7}, object{"ID": seven}}, {(*Plain)(nil), nil}, {[]byte{255}, "/w=="},
		{[]string{"a"}, []any{"a"}}, {map[int]bool{1: true}, object{"1": true}},
		{at, "1970-01-01T00:00:07Z"},
	} {
		value, want := pair[0], pair[1]
		decodesAs(t, client, value, want)
		decodesAs(t, client, object{"a": value}, object{"a": want})
		decodesAs(t, client, []any{value}, []any{want})
		decodesAs(t, client, &report{at, value, 1}, &report{at, want, 0})
	}
}

func TestFirstCallKeepsTheUnstoredFieldsOfAConcreteType(t *testing.T) {
	_, client := start(t, longTTL)
	type account struct {
		Parent *account
		Secret any `json:"-"`
	}

	value := account{Secret: 7}
	equal(t, must(lk.Once(ctx, client, "a", returns(value, nil))), value)
	equal(t, must(lk.Once(ctx, client, "a", returns(value, errWork))), account{})
}

func TestResultThatDoesNotDecodeFailsEveryCall(t *testing.T) {
	_, client := start(t, longTTL)
	var value fmt.Stringer = time.Second

	result, err := lk.Once(ctx, client, "a", returns(value, nil))
	is(t, err, lk.ErrNoResult)
	equal(t, result, value)
	is(t, errOf(lk.Once(ctx, client, "a", returns(value, errWork))), lk.ErrNoResult)
}

func TestTypeWithADroppedFieldIsRefusedBeforeTheWork(t *testing.T) {
	_, client := start(t, longTTL)
	type conflicting struct {
		Plain
		Other
	}

	refusesAnywhere[partial](t, client, "field cents of integration.partial, which is unexported; "+
		"export it, tag it `json:\"-\"`, or implement MarshalJSON and UnmarshalJSON")
	refusesAnywhere[struct{ *partial }](t, client, "field partial.cents")
	refusesAnywhere[struct{ amount }](t, client, "field amount")
	refusesAnywhere[struct{ state string }](t, client, "field state")
	refusesAnywhere[opaque](t, client, "field xxx_hidden_I")
	refusesAnywhere[conflicting](t, client, "Plain.ID of integration.conflicting, which has the JSON")

	refuses(t, client, struct{ Lines []partial }{}, "in the field Lines: JSON would drop")
	refuses(t, client, map[string]big.Int{}, "use a pointer")
	refusesInput(t, client, struct{ Total big.Int }{}, "use a pointer")
}

func TestEncoderWithoutADecoderSuitsOnlyAnInput(t *testing.T) {
	_, client := start(t, longTTL)
	refusesType(t, client, printed{1999}, "no matching decoder")
	refusesType(t, client, []*printed{}, "no matching decoder")

	equal(t, once(t, client, "a", 1, lk.Input(printed{1999})), 1)
	is(t, errOf(lk.Once(ctx, client, "a", returns(2, nil), lk.Input(printed{1}))), lk.ErrOtherInput)
}

func TestLossThatOnlyTheValueShowsIsReported(t *testing.T) {
	_, client := start(t, longTTL)
	type replacing struct {
		Plain
		ID string
	}

	for i, value := range []any{
		map[string]any{"a": partial{41, 1999}}, replacing{Plain{1}, "2"}, url.URL{User: url.User("a")},
	} {
		refusesInput(t, client, value, "JSON would drop")
		is(t, errOf(lk.Once(ctx, client, fmt.Sprint(i), returns(value, nil))), lk.ErrNoResult)
		is(t, errOf(lk.Once(ctx, client, fmt.Sprint(i), returns(value, errWork))), lk.ErrNoResult)
	}
}
