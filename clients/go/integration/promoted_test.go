package integration

import (
	"encoding/json"
	"math/big"
	"net/netip"
	"sync"
	"testing"
	"time"

	lk "lockkeeper"
)

type (
	// Stamped inherits both methods of time.Time.
	Stamped struct {
		time.Time
		Amount int
	}

	// The next three types have their own encoder and decoder, and halfOwn inherits its decoder.
	entry struct {
		time.Time
		cents int
	}
	nullTime struct {
		time.Time
		Valid bool
	}
	day struct {
		time.Time
		IsDate bool
	}
	halfOwn nullTime
)

func (e entry) MarshalJSON() ([]byte, error) { return json.Marshal([]any{e.Time, e.cents}) }

func (e *entry) UnmarshalJSON(data []byte) error {
	return json.Unmarshal(data, &[]any{&e.Time, &e.cents})
}

func (n nullTime) MarshalJSON() ([]byte, error) {
	if !n.Valid {
		return []byte("null"), nil
	}
	return n.Time.MarshalJSON()
}

func (n *nullTime) UnmarshalJSON(data []byte) error {
	n.Valid = string(data) != "null"
	return n.Time.UnmarshalJSON(data)
}

func (d day) MarshalJSON() ([]byte, error) {
	if d.IsDate {
		return json.Marshal(d.Format(time.DateOnly))
	}
	return d.Time.MarshalJSON()
}

func (d *day) UnmarshalJSON(data []byte) (err error) {
	d.Time, err = time.Parse(`"`+time.DateOnly+`"`, string(data))
	if d.IsDate = err == nil; d.IsDate {
		return nil
	}
	return d.Time.UnmarshalJSON(data)
}

func (h halfOwn) MarshalJSON() ([]byte, error) { return nullTime(h).MarshalJSON() }

func TestFieldBesideAnInheritedEncoderIsRefusedBeforeTheWork(t *testing.T) {
	_, client := start(t, longTTL)
	type (
		pointer struct {
			*big.Int
			Amount int
		}
		text struct {
			netip.Addr
			Amount int
		}
		unexported struct {
			money
			Amount int
		}
		tagged struct {
			time.Time `json:"at"`
			Amount    int
		}
		dynamic struct {
			json.Marshaler
			Amount int
		}
	)

	refusesAnywhere[Stamped](t, client, "field Amount of integration.Stamped, whose MarshalJSON "+
		"behaves like that of the embedded time.Time; give the embedded field a name")
	refusesAnywhere[struct{ Stamped }](t, client, "field Amount")
	refusesAnywhere[pointer](t, client, "field Amount")
	refusesAnywhere[text](t, client, "field Amount")
	refusesAnywhere[unexported](t, client, "field Amount")
	refusesAnywhere[tagged](t, client, "field Amount")
	refusesAnywhere[dynamic](t, client, "field Amount")
	refuses(t, client, map[Stamped]int{}, "field Amount")

	hidden := []any{&Stamped{Amount: 1999}}
	refusesInput(t, client, hidden, "field Amount")
	is(t, errOf(lk.Once(ctx, client, "a", returns(hidden, nil))), lk.ErrNoResult)
}

func TestInheritedDecoderSuitsOnlyAnInput(t *testing.T) {
	_, client := start(t, longTTL)
	refusesType(t, client, halfOwn{}, "field Valid of integration.halfOwn, whose UnmarshalJSON")
	equal(t, once(t, client, "a", 1, lk.Input(halfOwn{})), 1)
}

func TestEmbeddedEncoderThatLosesNothingIsAccepted(t *testing.T) {
	_, client := start(t, longTTL)
	type cached struct {
		time.Time
		mu   sync.Mutex
		Text string `json:"-"`
	}
	at := time.Unix(86400, 0).UTC()

	replaysAnywhere(t, client, struct{ time.Time }{at})
	replaysAnywhere(t, client, &cached{Time: at})
	replaysAnywhere(t, client, entry{at, 1999})
	replaysAnywhere(t, client, struct{ entry }{entry{at, 1999}})
	replaysAnywhere(t, client, nullTime{at, true})
	replaysAnywhere(t, client, day{at, true})
}
