package lockkeeper

import (
	"encoding/json"
	"errors"
	"math"
	"math/big"
	"testing"
	"time"
)

type private struct{ id int }

type public struct{ ID int }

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
		`"1970-01-01T00:00:00Z"`: time.Unix(0, 0).UTC(),
	} {
		if got, err := encodeValue(value); err != nil || string(got) != want {
			t.Errorf("got %s, %v; want %s", got, err, want)
		}
	}
}
