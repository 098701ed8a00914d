package surface

import (
	"encoding"
	"reflect"
	"slices"
	"strings"
)

// Fields returns the surface of YAML files, given the type that internal/text/strictyaml decodes each named
// file into. It includes each field's JSON name, because resources are stored as JSON.
func Fields(files map[string]reflect.Type) Surface {
	s := New()
	for name, t := range files {
		s.addValue(name, t, nil)
	}
	return s
}

// addValue adds a value and its nested values. outer lists the enclosing types, to stop at recursive types.
func (s Surface) addValue(path string, t reflect.Type, outer []reflect.Type) {
	if t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	if reflect.PointerTo(t).Implements(reflect.TypeFor[encoding.TextUnmarshaler]()) {
		s.Offers[path] = "text: " + t.Name()
		return
	}

	s.Offers[path] = t.Kind().String()
	if slices.Contains(outer, t) {
		return
	}

	outer = append(outer, t)
	switch t.Kind() {
	case reflect.Slice:
		s.addValue(path+"[]", t.Elem(), outer)
	case reflect.Map:
		s.addValue(path+".*", t.Elem(), outer)
	case reflect.Struct:
		for f := range t.Fields() {
			s.addField(path, f, outer)
		}
	}
}

func (s Surface) addField(parent string, f reflect.StructField, outer []reflect.Type) {
	tag := strings.Split(f.Tag.Get("yaml"), ",")
	if tag[0] == "" || tag[0] == "-" {
		return
	}
	path := parent + "." + tag[0]
	s.addValue(path, f.Type, outer)
	if slices.Contains(tag[1:], "one") {
		s.Offers[path+", as one element"] = ""
	}
	if !slices.Contains(tag[1:], "filled") {
		s.Offers[path+", empty"] = ""
	}
	if name, _, _ := strings.Cut(f.Tag.Get("json"), ","); name != "" {
		s.Offers[path+", in JSON"] = name
	}
}
