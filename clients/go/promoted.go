package lockkeeper

import (
	"bytes"
	"encoding"
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"fmt"
	"reflect"
	"slices"
	"sync"
)

// A struct inherits the encoder and the decoder of an embedded field, which see no other field.
// Reflection does not show where a method is declared. However, a promoted method always behaves
// like that of its field, so any difference on a sample value proves that the struct has its own.

// method is one of the interfaces through which a type encodes or decodes itself.
type method struct {
	reflect.Type
	// call returns the output of an encoder, or passes data to a decoder.
	call func(receiver any, data []byte) ([]byte, error)
}

// Both lists are in the order in which encoding/json prefers the methods.
var (
	encoders = []method{
		encoder(func(m jsonv2.MarshalerTo) ([]byte, error) {
			return json.Marshal(struct{ jsonv2.MarshalerTo }{m})
		}),
		encoder(json.Marshaler.MarshalJSON),
		encoder(func(m encoding.TextAppender) ([]byte, error) { return m.AppendText(nil) }),
		encoder(encoding.TextMarshaler.MarshalText),
	}
	decoders = []method{
		decoder(func(m jsonv2.UnmarshalerFrom, data []byte) error {
			return json.Unmarshal(data, &struct{ jsonv2.UnmarshalerFrom }{m})
		}),
		decoder(json.Unmarshaler.UnmarshalJSON),
		decoder(func(m encoding.TextUnmarshaler, data []byte) error {
			return json.Unmarshal(data, &struct{ encoding.TextUnmarshaler }{m})
		}),
	}
)

func encoder[M any](encode func(M) ([]byte, error)) method {
	call := func(receiver any, _ []byte) ([]byte, error) { return encode(receiver.(M)) }
	return method{reflect.TypeFor[M](), call}
}

func decoder[M any](decode func(M, []byte) error) method {
	call := func(receiver any, data []byte) ([]byte, error) { return nil, decode(receiver.(M), data) }
	return method{reflect.TypeFor[M](), call}
}

// preferred returns the index of the method that encoding/json calls, or -1.
func (u typeUse) preferred(methods []method) int {
	return slices.IndexFunc(methods, func(m method) bool {
		return u.Implements(m.Type) || u.isAddressable && reflect.PointerTo(u.Type).Implements(m.Type)
	})
}

// inheritance is a method of a struct that behaves like that of an embedded field.
type inheritance struct {
	owner  reflect.Type
	source reflect.StructField
	method method
}

var inheritanceCache sync.Map

// inherited returns the origin of the struct's encoder or decoder, or nil if it has its own.
func (u typeUse) inherited(isDecoder bool) *inheritance {
	methods := encoders
	if isDecoder {
		methods, u.isAddressable = decoders, true
	}
	index := u.preferred(methods)
	if index < 0 || u.Kind() != reflect.Struct {
		return nil
	}

	key := [2]reflect.Type{u.Type, methods[index].Type}
	if cached, ok := inheritanceCache.Load(key); ok {
		return cached.(*inheritance)
	}

	var found *inheritance
	for field := range u.Fields() {
		candidate := inheritance{u.Type, field, methods[index]}
		hasMethod := typeUse{field.Type, true}.preferred(methods[index:index+1]) == 0
		if field.Anonymous && hasMethod && candidate.matchesSamples(isDecoder) {
			found = &candidate
			break
		}
	}

	inheritanceCache.Store(key, found)
	return found
}

// omitted returns the fields with data that the method cannot see.
func (in inheritance) omitted() (fields []reflect.StructField) {
	for field := range in.owner.Fields() {
		isEmpty := field.Type.Size() == 0 || holdsNoData(in.owner, field)
		if field.Index[0] != in.source.Index[0] && field.Tag.Get("json") != "-" && !isEmpty {
			fields = append(fields, field)
		}
	}
	return fields
}

// matchesSamples compares the methods with the other fields empty, and with those fields filled.
func (in inheritance) matchesSamples(isDecoder bool) bool {
	for _, depth := range []int{0, sampleDepth} {
		sample, embedded := in.newValues(depth)
		var data []byte
		if isDecoder {
			data, _ = guarded(func() ([]byte, error) { return marshal(sample.Interface()) })
			sample, embedded = in.newValues(0)
		}

		own, ownErr := guarded(func() ([]byte, error) { return in.method.call(sample.Interface(), data) })
		other, otherErr := guarded(func() ([]byte, error) { return in.method.call(embedded, data) })
		if !bytes.Equal(own, other) || (ownErr == nil) != (otherErr == nil) {
			return false
		}

		isSet := func(field reflect.StructField) bool {
			return !sample.Elem().FieldByIndex(field.Index).IsZero()
		}
		if isDecoder && slices.ContainsFunc(in.omitted(), isSet) {
			return false
		}
	}
	return true
}

// newValues returns a pointer to a new struct, and a receiver that equals its embedded field.
func (in inheritance) newValues(depth int) (sample reflect.Value, embedded any) {
	sample = reflect.New(in.owner)
	for _, field := range in.omitted() {
		fill(sample.Elem().FieldByIndex(field.Index), depth)
	}

	source := sample.Elem().FieldByIndex(in.source.Index)
	switch kind := source.Kind(); {
	case kind == reflect.Pointer && source.CanSet():
		source.Set(reflect.New(source.Type().Elem()))
		return sample, reflect.New(source.Type().Elem()).Interface()
	case kind == reflect.Pointer || kind == reflect.Interface:
		return sample, reflect.Zero(source.Type()).Interface()
	}
	return sample, reflect.New(source.Type()).Interface()
}

const sampleDepth = 4

// fill makes the exported parts of a value nonzero, down to the given depth.
func fill(v reflect.Value, depth int) {
	switch {
	case depth == 0 || !v.CanSet():
	case v.CanInt():
		v.SetInt(1)
	case v.CanUint():
		v.SetUint(1)
	case v.CanFloat():
		v.SetFloat(1)
	case v.Kind() == reflect.Bool:
		v.SetBool(true)
	case v.Kind() == reflect.String:
		v.SetString("1")
	case v.Kind() == reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fill(v.Elem(), depth-1)
	case v.Kind() == reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fill(v.Index(0), depth-1)
	case v.Kind() == reflect.Map:
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(reflect.Zero(v.Type().Key()), reflect.Zero(v.Type().Elem()))
	case v.Kind() == reflect.Struct:
		for i := range v.NumField() {
			fill(v.Field(i), depth-1)
		}
	}
}

// guarded converts a panic to an error, because a sample may violate its type's invariants.
func guarded(call func() ([]byte, error)) (data []byte, err error) {
	defer func() {
		if cause := recover(); cause != nil {
			data, err = nil, fmt.Errorf("panic: %v", cause)
		}
	}()
	return call()
}

func (in inheritance) errDropped(field reflect.StructField) error {
	return fmt.Errorf("JSON would drop the field %s of %v, whose %s behaves like that of the "+
		"embedded %v; give the embedded field a name, tag the dropped field `json:\"-\"`, or "+
		"implement MarshalJSON and UnmarshalJSON",
		field.Name, in.owner, in.method.Method(0).Name, in.source.Type)
}
