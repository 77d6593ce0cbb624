package lockkeeper

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"unicode/utf8"
)

const (
	maxResultBytes = 32 << 10
	// maxInputBytes leaves room for a request's other fields within the servers' limit of 64 KiB.
	maxInputBytes = 56 << 10
)

var errInvalidUTF8 = errors.New("a string is not valid UTF-8; use []byte for binary data")

// marshal does not escape HTML, which would enlarge a result after its size was checked.
func marshal(value any) ([]byte, error) {
	var buffer bytes.Buffer
	encoder := json.NewEncoder(&buffer)
	encoder.SetEscapeHTML(false)
	err := encoder.Encode(value)
	return bytes.TrimSpace(buffer.Bytes()), err
}

// mustMarshal encodes a request, whose application values have passed encodeValue.
func mustMarshal(request any) []byte {
	data, err := marshal(request)
	if err != nil {
		panic(err)
	}
	return data
}

func encodeValue(value any) (json.RawMessage, error) {
	data, err := marshal(value)
	if err != nil {
		return nil, err
	} else if !utf8.Valid(data) {
		return nil, errInvalidUTF8
	}
	return data, checkLossless(reflect.ValueOf(value), 0)
}

func encodeInput(value any) (json.RawMessage, error) {
	if err := checkInputType(reflect.TypeOf(value)); err != nil {
		return nil, err
	}
	return encodeValue(value)
}

func encodeResult(key string, value any) (json.RawMessage, error) {
	data, err := encodeValue(value)
	if refusal, ok := errors.AsType[*json.UnsupportedTypeError](err); ok && isLazy(refusal.Type) {
		return nil, errorf(ErrUsage, "the job %q is interrupted: %w", key, errLazy(refusal.Type))
	}
	if err == nil && len(data) > maxResultBytes {
		err = fmt.Errorf("it has %d bytes, and the limit is 32 KiB", len(data))
	}
	if err != nil {
		return nil, errNotStored(key, err)
	}
	return data, nil
}

// isLazy reports whether the work behind a value can continue after the value is returned.
func isLazy(t reflect.Type) bool {
	isStream := t.Kind() == reflect.Chan || t.Kind() == reflect.Func && (t.CanSeq() || t.CanSeq2())
	return isStream && !typeUse{Type: t}.encodesItself()
}

// hasInterface reports whether a decoded value of t can have other dynamic types than its original.
func hasInterface(t reflect.Type, seen map[reflect.Type]bool) bool {
	if seen[t] || reflect.PointerTo(t).Implements(reflect.TypeFor[json.Unmarshaler]()) {
		return false
	}
	seen[t] = true

	switch t.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		return hasInterface(t.Elem(), seen)
	case reflect.Struct:
		for field := range t.Fields() {
			isEncoded := (field.IsExported() || field.Anonymous) && field.Tag.Get("json") != "-"
			if isEncoded && hasInterface(field.Type, seen) {
				return true
			}
		}
	}
	return t.Kind() == reflect.Interface
}

func errLazy(t reflect.Type) error {
	return fmt.Errorf("the work behind a %v would run without the lock; "+
		"collect its values inside the job", t)
}

// checkInputSize also counts a resolver's result, which is sent in the same request.
func checkInputSize(key string, input, resolved json.RawMessage) error {
	if limit := maxInputBytes - len(resolved); len(input) > limit {
		return errorf(ErrBadRequest, "the input of %q has %d bytes, but only %d fit in the "+
			"64 KiB request; pass a hash of the input instead", key, len(input), limit)
	}
	return nil
}

func errNotStored(key string, why error) error {
	return errorf(ErrNoResult, "the work of %q is done, but its result is not stored: %w", key, why)
}
