package integration

import (
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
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

	// undeclared and nullTime have their own methods, but only nullTime declares that.
	undeclared struct {
		time.Time
		Valid bool
	}
	nullTime struct {
		time.Time
		Valid bool `json:"-"`
	}

	// entry has methods that time.Time lacks, and halfOwn inherits its decoder.
	entry struct {
		time.Time
		cents int
	}
	halfOwn entry

	// priced has an encoder that needs a pointer, unlike that of money.
	priced struct {
		money
		Quantity *int
	}

	// Lenient has only a decoder.
	Lenient struct{ ID int }

	// Linked embeds itself.
	Linked struct{ *Linked }
)

func (u undeclared) MarshalJSON() ([]byte, error) { return nullTime(u).MarshalJSON() }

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

func (e entry) MarshalJSONTo(out *jsontext.Encoder) error {
	return jsonv2.MarshalEncode(out, []any{e.Time, e.cents})
}

func (e *entry) UnmarshalJSONFrom(in *jsontext.Decoder) error {
	var parts [2]jsontext.Value
	return errors.Join(jsonv2.UnmarshalDecode(in, &parts),
		json.Unmarshal(parts[0], &e.Time), json.Unmarshal(parts[1], &e.cents))
}

func (h halfOwn) MarshalJSONTo(out *jsontext.Encoder) error { return entry(h).MarshalJSONTo(out) }

func (p *priced) MarshalJSON() ([]byte, error) { return json.Marshal([]any{p.money, p.Quantity}) }

func (l *Lenient) UnmarshalJSON(data []byte) error {
	type plain Lenient
	return json.Unmarshal(data, (*plain)(l))
}

func (Linked) MarshalJSON() ([]byte, error) { return []byte("1"), nil }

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

	refusesAnywhere[Stamped](t, client, "field Amount of integration.Stamped if its MarshalJSON is "+
		"that of the embedded time.Time; give the embedded field a name, implement MarshalJSONTo")
	refusesAnywhere[undeclared](t, client, "`json:\"-\"` if it is not needed or the struct's own")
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
	type order struct {
		Lenient
		Amount int
	}

	refusesType(t, client, halfOwn{}, "field cents of integration.halfOwn if its UnmarshalJSON")
	refusesType(t, client, order{}, "field Amount of integration.order if its UnmarshalJSON")
	refusesType(t, client, []*priced{}, "field Quantity of integration.priced if its UnmarshalJSON")

	for _, input := range []any{halfOwn{}, order{}, &priced{}, Linked{}} {
		equal(t, once(t, client, fmt.Sprintf("%T", input), 1, lk.Input(input)), 1)
	}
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
	replaysAnywhere(t, client, struct{ Lenient }{Lenient{7}})
}
