package lockkeeper

import (
	"cmp"
	"errors"
	"fmt"
	"net/url"
	"reflect"
	"unicode/utf8"
)

// The checks in this file reject data that encoding/json drops silently. Different inputs would
// otherwise count as equal, and a replay would differ from the first call's result.

const maxDepth = 1000

// typeUse is a type at one position. Only an addressable value has the methods of its pointer.
type typeUse struct {
	reflect.Type
	isAddressable bool
}

func (u typeUse) encodesItself() bool {
	return u.encoder() != nil
}

// typeCheck finds dropped fields without a value. It cannot see the contents of an interface.
type typeCheck struct {
	// isResult means that the value is also decoded, which a custom encoder alone does not cover.
	isResult bool
	seen     map[typeUse]bool
}

func checkResultType(t reflect.Type) error {
	if isLazy(t) {
		return errLazy(t)
	}
	return typeCheck{isResult: true, seen: map[typeUse]bool{}}.visit(typeUse{t, true})
}

func checkInputType(t reflect.Type) error {
	return typeCheck{seen: map[typeUse]bool{}}.visit(typeUse{t, false})
}

func (c typeCheck) visit(u typeUse) error {
	if u.Type == nil || c.seen[u] {
		return nil
	}
	c.seen[u] = true

	if u.Kind() != reflect.Pointer {
		err := checkPromotion(u.Type, u.encoder())
		if c.isResult {
			err = cmp.Or(err, checkPromotion(u.Type, u.decoder()))
		}
		if err != nil || u.encodesItself() && (!c.isResult || u.decoder() != nil) {
			return err
		}
	}

	switch u.Kind() {
	case reflect.Pointer, reflect.Slice:
		return c.visit(typeUse{u.Elem(), true})
	case reflect.Array:
		return c.visit(typeUse{u.Elem(), u.isAddressable})
	case reflect.Map:
		return cmp.Or(c.visit(typeUse{u.Key(), false}), c.visit(typeUse{u.Elem(), false}))
	case reflect.Struct:
		return c.visitFields(u)
	}
	return nil
}

func (c typeCheck) visitFields(owner typeUse) error {
	// Most URLs have no credentials, so only checkFields rejects them.
	if owner.Type == reflect.TypeFor[url.Userinfo]() {
		return nil
	}

	for _, field := range jsonFields(owner.Type) {
		switch field.fate {
		case encoded:
			use := typeUse{field.Type, owner.isAddressable || field.isBehindPointer}
			if err := c.visit(use); err != nil {
				return fmt.Errorf("in the field %s: %w", field.Name, err)
			}
		case unexported, ambiguous:
			return errDropped(owner, field)
		case shadowed:
			// A struct that replaces an embedded field normally leaves it empty. See checkFields.
		}
	}
	return nil
}

// checkLossless checks what a type does not show: interfaces, shadowed fields and strings.
func checkLossless(v reflect.Value, depth int) (err error) {
	if depth++; depth > maxDepth {
		return errors.New("the value is nested too deeply")
	} else if !v.IsValid() {
		return nil
	}

	if use := (typeUse{v.Type(), v.CanAddr()}); v.Kind() != reflect.Interface && use.encodesItself() {
		return typeCheck{seen: map[typeUse]bool{}}.visit(use)
	}

	switch v.Kind() {
	case reflect.String:
		if !utf8.ValidString(v.String()) {
			return errInvalidUTF8
		}
	case reflect.Pointer, reflect.Interface:
		return checkLossless(v.Elem(), depth)
	case reflect.Slice, reflect.Array:
		for i := 0; i < v.Len() && err == nil; i++ {
			err = checkLossless(v.Index(i), depth)
		}
	case reflect.Map:
		for entry := v.MapRange(); err == nil && entry.Next(); {
			err = cmp.Or(checkLossless(entry.Key(), depth), checkLossless(entry.Value(), depth))
		}
	case reflect.Struct:
		return checkFields(v, depth)
	}
	return err
}

func checkFields(v reflect.Value, depth int) error {
	for _, field := range jsonFields(v.Type()) {
		value, unreachable := v.FieldByIndexErr(field.Index)
		if unreachable != nil || value.IsZero() {
			continue
		}

		if field.fate != encoded {
			return errDropped(typeUse{v.Type(), v.CanAddr()}, field)
		} else if err := checkLossless(value, depth); err != nil {
			return err
		}
	}
	return nil
}

func errDropped(owner typeUse, field jsonField) error {
	why, remedy := "is unexported", "export it"
	if field.fate != unexported {
		why, remedy = "has the JSON name of another field", "rename it"
	}

	switch {
	case owner.encodesItself():
		why += ", and the type's encoder has no matching decoder"
	case (typeUse{owner.Type, true}).encodesItself():
		why += ", and the type's encoder needs a pointer"
		remedy = "use a pointer, " + remedy
	}
	return fmt.Errorf("JSON would drop the field %s of %v, which %s; %s, tag it `json:\"-\"`, "+
		"or implement MarshalJSON and UnmarshalJSON", field.Name, owner.Type, why, remedy)
}
