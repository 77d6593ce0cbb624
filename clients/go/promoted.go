package lockkeeper

import (
	"encoding"
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"fmt"
	"reflect"
	"slices"
)

// A struct inherits the encoder and the decoder of an embedded field, which see no other field.
// Reflection does not show where a method is declared, so a method counts as the struct's own only
// if no embedded field could have supplied it.

// Both lists are in the order in which encoding/json prefers the methods.
var (
	encoders = []reflect.Type{
		reflect.TypeFor[jsonv2.MarshalerTo](),
		reflect.TypeFor[json.Marshaler](),
		reflect.TypeFor[encoding.TextAppender](),
		reflect.TypeFor[encoding.TextMarshaler](),
	}
	decoders = []reflect.Type{
		reflect.TypeFor[jsonv2.UnmarshalerFrom](),
		reflect.TypeFor[json.Unmarshaler](),
		reflect.TypeFor[encoding.TextUnmarshaler](),
	}
)

// encoder returns the interface through which encoding/json encodes the type, or nil.
func (u typeUse) encoder() reflect.Type {
	return u.firstImplemented(encoders)
}

// decoder returns the interface through which encoding/json decodes the type, or nil.
func (u typeUse) decoder() reflect.Type {
	return typeUse{u.Type, true}.firstImplemented(decoders)
}

func (u typeUse) firstImplemented(methods []reflect.Type) reflect.Type {
	if index := slices.IndexFunc(methods, u.has); index >= 0 {
		return methods[index]
	}
	return nil
}

func (u typeUse) has(method reflect.Type) bool {
	return u.Implements(method) || u.isAddressable && reflect.PointerTo(u.Type).Implements(method)
}

// checkPromotion fails if owner may inherit the method, which can be nil, from one of several
// fields with data. outer lists the structs that embed owner.
func checkPromotion(owner, method reflect.Type, outer ...reflect.Type) error {
	if method == nil || owner.Kind() != reflect.Struct || slices.Contains(outer, owner) {
		return nil
	}

	for source := range owner.Fields() {
		if !canSupply(owner, source, method) {
			continue
		}

		for field := range owner.Fields() {
			isEmpty := field.Type.Size() == 0 || holdsNoData(owner, field)
			if field.Name != source.Name && field.Tag.Get("json") != "-" && !isEmpty {
				return errPromoted(owner, source, method, field)
			}
		}

		nesting := append(slices.Clip(outer), owner)
		if err := checkPromotion(withoutPointer(source.Type), method, nesting...); err != nil {
			return err
		}
	}
	return nil
}

// canSupply follows the language's rules for method sets: a promoted method needs a pointer to the
// struct if and only if it needs a pointer to the field.
func canSupply(owner reflect.Type, field reflect.StructField, method reflect.Type) bool {
	return field.Anonymous && typeUse{field.Type, true}.has(method) &&
		owner.Implements(method) == field.Type.Implements(method)
}

func errPromoted(
	owner reflect.Type, source reflect.StructField, method reflect.Type, field reflect.StructField,
) error {
	remedy := "give the embedded field a name, "
	if method != encoders[0] && method != decoders[0] {
		remedy += "implement MarshalJSONTo and UnmarshalJSONFrom, "
	}
	return fmt.Errorf("JSON would drop the field %s of %v if its %s is that of the embedded %v; "+
		"%sor tag the field `json:\"-\"` if it is not needed or the struct's own methods encode and "+
		"decode it", field.Name, owner, method.Method(0).Name, source.Type, remedy)
}
