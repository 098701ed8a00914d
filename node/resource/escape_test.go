package resource_test

import (
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// controlText clears a terminal and starts a new line.
const controlText = "\x1b[2J\nforged"

func checkEscaped(t *testing.T, input string, err error) {
	t.Helper()
	for _, problem := range append(fault.List(err), err) {
		if problem != nil && (strings.Contains(problem.Error(), "\x1b") || strings.Contains(problem.Error(), "\nforged")) {
			t.Errorf("%s: the error contains raw control characters: %q", input, problem)
			return
		}
	}
}

// withControlText appends controlText to each string and map key below v in turn, and calls check. It adds
// an element to empty lists and maps, and restores v afterwards.
func withControlText(v reflect.Value, path string, check func(path string)) {
	was := reflect.ValueOf(v.Interface())
	defer v.Set(was)

	switch v.Kind() {
	case reflect.String:
		v.SetString(v.String() + controlText)
		check(path)
	case reflect.Pointer:
		if v.IsNil() {
			v.Set(reflect.New(v.Type().Elem()))
		}
		withControlText(v.Elem(), path, check)
	case reflect.Slice:
		if v.Len() == 0 {
			v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		}
		withControlText(v.Index(0), path+"[0]", check)
	case reflect.Map:
		value := reflect.New(v.Type().Elem()).Elem()
		withControlText(value, path+".KEY", func(path string) {
			v.Set(reflect.MakeMap(v.Type()))
			v.SetMapIndex(reflect.ValueOf("X"+controlText).Convert(v.Type().Key()), value)
			check(path)
		})
	case reflect.Struct:
		for i := range v.NumField() {
			if field := v.Type().Field(i); field.IsExported() {
				withControlText(v.Field(i), path+"."+field.Name, check)
			}
		}
	}
}

func TestValidationErrorsEscapeControlCharactersInEveryField(t *testing.T) {
	t.Parallel()
	docs := must.Get(resource.Parse("mesh.yaml", []byte(allKindsYAML)))
	for i, doc := range docs {
		refused := 0
		withControlText(reflect.ValueOf(doc.Spec).Elem(), doc.Ref().Kind, func(path string) {
			changed, err := resource.FromJSON(doc.Spec.Ref(), must.Get(json.Marshal(doc.Spec)), "mesh.yaml:1")
			if err == nil {
				_, err = resource.Compile(slices.Concat(docs[:i], []resource.Document{changed}, docs[i+1:]), nil)
			}
			if err != nil {
				refused++
			}
			checkEscaped(t, path, err)
		})

		if refused == 0 {
			t.Errorf("%s: control characters were accepted in every field, want at least one error", doc.Ref())
		}
	}
}

func TestSyntaxErrorsEscapeControlCharacters(t *testing.T) {
	t.Parallel()
	const text = `"X\e[2J\nforged"`
	for _, yaml := range []string{
		"kind: " + text,
		"{kind: Route, name: r, " + text + ": a}",
		"{kind: Route, name: r, request_headers: {" + text + ": [a]}}",
		"{kind: Route, name: r, request_headers: {" + text + ": a, " + text + ": b}}",
		"{kind: Route, name: r, max_staleness: " + text + "}",
		"{kind: Route, name: r, allow: [{anyone: " + text + "}]}",
		"{kind: Service, name: s, tokens: [{claims: {" + text + ": {a: b}}}]}",
	} {
		_, err := resource.Parse("mesh.yaml", []byte(yaml))
		if err == nil {
			t.Errorf("Parse accepted %s, want an error", yaml)
		}
		checkEscaped(t, yaml, err)
	}
}
