package lockkeeper

// These checks reject data that encoding/json drops silently. Different inputs would otherwise
// count as equal, and a replay would return zero values.

import (
	"bytes"
	"cmp"
	"encoding"
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"net/url"
	"reflect"
	"slices"
	"strings"
	"sync"
	"unicode/utf8"
)

const maxDepth = 1000

// checkResultType rejects a result type before the work runs. The contents of an interface are
// known only afterwards, to checkLossless.
func checkResultType(t reflect.Type, seen map[reflect.Type]bool) (err error) {
	// A url.URL is stored faithfully unless it has credentials.
	if seen[t] || t == reflect.TypeFor[url.Userinfo]() {
		return nil
	}
	seen[t] = true
	if pointer := reflect.PointerTo(t); encodesItself(pointer) && decodesItself(pointer) {
		return nil
	} else if isLazy(t) {
		return errLazy(t)
	}
	switch t.Kind() {
	case reflect.Func, reflect.Complex64, reflect.Complex128, reflect.UnsafePointer:
		return fmt.Errorf("JSON cannot represent %v; return data, or tag the field `json:\"-\"`", t)
	case reflect.Pointer, reflect.Slice, reflect.Array:
		return checkResultType(t.Elem(), seen)
	case reflect.Map:
		return cmp.Or(checkResultType(t.Key(), seen), checkResultType(t.Elem(), seen))
	case reflect.Struct:
		for _, field := range jsonFields(t) {
			err = cmp.Or(err, field.omission, checkResultType(field.Type, seen))
		}
	}
	return err
}

// checkLossless checks a value that encoding/json has accepted.
func checkLossless(v reflect.Value, depth int) (err error) {
	if depth++; depth > maxDepth {
		return errors.New("the value is nested too deeply")
	}
	switch {
	case !v.IsValid():
	case v.Kind() == reflect.Pointer || v.Kind() == reflect.Interface:
		return checkLossless(v.Elem(), depth)
	case encodesItself(receiver(v).Type()):
		return checkPromotedEncoder(v)
	case v.Kind() == reflect.String && !utf8.ValidString(v.String()):
		return errInvalidUTF8
	case v.Kind() == reflect.Slice || v.Kind() == reflect.Array:
		for i := 0; i < v.Len() && err == nil; i++ {
			err = checkLossless(v.Index(i), depth)
		}
	case v.Kind() == reflect.Map:
		for entry := v.MapRange(); err == nil && entry.Next(); {
			err = cmp.Or(checkLossless(entry.Key(), depth), checkLossless(entry.Value(), depth))
		}
	case v.Kind() == reflect.Struct:
		for _, field := range jsonFields(v.Type()) {
			if value, absent := v.FieldByIndexErr(field.Index); absent != nil || value.IsZero() {
				continue
			} else if field.omission != nil {
				return field.omission
			} else if err := checkLossless(value, depth); err != nil {
				return err
			}
		}
	}
	return err
}

// checkPromotedEncoder rejects a value such as struct{ time.Time; ID int }, whose promoted method
// encodes only the embedded field. Its type does not show whether the method is promoted.
func checkPromotedEncoder(v reflect.Value) error {
	if v.Kind() != reflect.Struct || !v.CanInterface() {
		return nil
	}
	fields := slices.DeleteFunc(dataFields(v.Type()), func(field reflect.StructField) bool {
		return !field.Anonymous && v.FieldByIndex(field.Index).IsZero()
	})
	for _, field := range fields {
		part := receiver(v.FieldByIndex(field.Index))
		if len(fields) > 1 && field.Anonymous && field.IsExported() && encodesItself(part.Type()) {
			outer, _ := marshal(receiver(v).Interface())
			if inner, _ := marshal(part.Interface()); bytes.Equal(outer, inner) {
				return fmt.Errorf("JSON stores only the embedded %v of %v; give that field a name",
					field.Type, v.Type())
			}
		}
	}
	return nil
}

type jsonField struct {
	reflect.StructField
	// omission is set if encoding/json omits the field.
	omission error
}

// jsonFields returns the data fields of a struct and of the structs that it embeds. A field that
// is shadowed by an outer one is left out, because shadowing is the usual way to hide it.
func jsonFields(t reflect.Type) (fields []jsonField) {
	var names []string
	var visit func(owner reflect.Type, index []int, outer []reflect.Type)
	visit = func(owner reflect.Type, index []int, outer []reflect.Type) {
		for _, field := range dataFields(owner) {
			field.Index = slices.Concat(index, field.Index)
			name, _, _ := strings.Cut(field.Tag.Get("json"), ",")
			inner := indirect(field.Type)
			isEmbedded := field.Anonymous && inner.Kind() == reflect.Struct
			if isEmbedded && name == "" {
				if !slices.Contains(outer, inner) {
					visit(inner, field.Index, append(slices.Clip(outer), inner))
				}
				continue
			}
			var omission error
			if name = cmp.Or(name, field.Name); !field.IsExported() && !isEmbedded {
				name, omission = "", fmt.Errorf("JSON omits the unexported field %v.%s; export it, "+
					"tag it `json:\"-\"` if it need not be stored, or use a type with MarshalJSON "+
					"and UnmarshalJSON", owner, field.Name)
			}
			fields, names = append(fields, jsonField{field, omission}), append(names, name)
		}
	}
	visit(t, nil, []reflect.Type{t})
	return resolveNames(t, fields, names)
}

// resolveNames applies the precedence of encoding/json among fields with the same JSON name.
func resolveNames(t reflect.Type, fields []jsonField, names []string) (visible []jsonField) {
	rank := func(field jsonField) int {
		if tag := field.Tag.Get("json"); tag == "" || tag[0] == ',' {
			return 2*len(field.Index) + 1
		}
		return 2 * len(field.Index)
	}
	for i, field := range fields {
		isShadowed := false
		for j, other := range fields {
			if i == j || names[i] == "" || names[i] != names[j] {
				continue
			} else if rank(other) < rank(field) {
				isShadowed = true
			} else if rank(other) == rank(field) {
				field.omission = fmt.Errorf("JSON omits the fields of %v that share the name %q; "+
					"give them different names", t, names[i])
			}
		}
		if !isShadowed {
			visible = append(visible, field)
		}
	}
	return visible
}

// dataFields returns a struct's own fields, except those that are known to hold no data.
func dataFields(t reflect.Type) []reflect.StructField {
	fields := slices.Collect(t.Fields())
	// A struct that embeds a message has the method too.
	isMessage := implements[interface{ ProtoMessage() }](reflect.PointerTo(t)) &&
		!slices.ContainsFunc(fields, func(field reflect.StructField) bool { return field.Anonymous })
	return slices.DeleteFunc(fields, func(field reflect.StructField) bool {
		switch indirect(field.Type) {
		case reflect.TypeFor[sync.Mutex](), reflect.TypeFor[sync.RWMutex](),
			reflect.TypeFor[sync.Once](), reflect.TypeFor[sync.WaitGroup]():
			return true
		}
		// Protobuf's opaque API keeps data in unexported fields, which have these tags.
		isBookkeeping := isMessage && !field.IsExported() &&
			field.Tag.Get("protobuf") == "" && field.Tag.Get("protobuf_oneof") == ""
		return isBookkeeping || field.Tag.Get("json") == "-" || field.Name == "_" ||
			field.Type.Size() == 0
	})
}

// isLazy reports whether the work behind a value can continue after the value is returned.
func isLazy(t reflect.Type) bool {
	return t.Kind() == reflect.Chan || t.Kind() == reflect.Func && (t.CanSeq() || t.CanSeq2())
}

func errLazy(t reflect.Type) error {
	return fmt.Errorf("the work behind a %v would run without the lock; "+
		"collect its values inside the job", t)
}

func indirect(t reflect.Type) reflect.Type {
	if t.Kind() == reflect.Pointer {
		return t.Elem()
	}
	return t
}

// receiver returns the value whose methods encoding/json calls.
func receiver(v reflect.Value) reflect.Value {
	if v.CanAddr() && v.Kind() != reflect.Pointer && v.Kind() != reflect.Interface {
		return v.Addr()
	}
	return v
}

func implements[I any](t reflect.Type) bool { return t.Implements(reflect.TypeFor[I]()) }

func encodesItself(t reflect.Type) bool {
	return implements[json.Marshaler](t) || implements[jsonv2.MarshalerTo](t) ||
		implements[encoding.TextMarshaler](t) || implements[encoding.TextAppender](t)
}

func decodesItself(t reflect.Type) bool {
	return implements[json.Unmarshaler](t) || implements[jsonv2.UnmarshalerFrom](t) ||
		implements[encoding.TextUnmarshaler](t)
}
