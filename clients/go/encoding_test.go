package lockkeeper

import (
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"math"
	"math/big"
	"testing"
	"time"
)

type private struct{ id int }

type public struct{ ID int }

type streamed struct{ id int64 }

func (s streamed) MarshalJSONTo(e *jsontext.Encoder) error { return e.WriteToken(jsontext.Int(s.id)) }

type appended struct{ id string }

func (a appended) AppendText(b []byte) ([]byte, error) { return append(b, a.id...), nil }

func TestValuesThatLoseDataAreRejected(t *testing.T) {
	for _, value := range []any{
		private{7}, []any{&private{7}}, struct{ private }{private{7}}, errors.New("text"), "\xff",
		map[string]int{"\xff": 1}, json.RawMessage("\"\xff\""), math.NaN(), make(chan int),
		struct{ Amount big.Int }{*big.NewInt(7)},
	} {
		if data, err := encodeValue(value); err == nil {
			t.Errorf("%#v was encoded as %s", value, data)
		}
	}
}

func TestOrdinaryValuesAreEncoded(t *testing.T) {
	type tagged struct {
		*public
		Cache private `json:"-"`
	}
	for want, value := range map[string]any{
		`null`: nil, `7`: 7.0, `7.0`: json.Number("7.0"), `"<>"`: "<>", `"/w=="`: []byte{255},
		`{}`: struct{}{}, `{"ID":1}`: tagged{&public{1}, private{2}}, `[{}]`: []tagged{{}},
		`"1970-01-01T00:00:00Z"`: time.Unix(0, 0).UTC(), `8`: streamed{8}, `"a"`: appended{"a"},
	} {
		if got, err := encodeValue(value); err != nil || string(got) != want {
			t.Errorf("got %s, %v; want %s", got, err, want)
		}
	}
}
