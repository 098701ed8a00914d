package strictyaml

import (
	"encoding"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/units"
)

// Decode decodes the document into a struct according to its yaml tags. Fields that the document omits are
// left unchanged. It returns all problems together, each with its file, line, column and field.
//
// A string may be written without quotes, even if it looks like another type. Tags support these options:
//
//	yaml:"methods,one"    a list that may be written as a single element
//	yaml:"groups,filled"  rejects an empty list, an empty string and false, which would be ambiguous
//	yaml:"days,null"      a list that may be null, which is how JSON encodes an unset list
//	yaml:"max,size"       a number of bytes with an optional unit, such as 1GiB
//	yaml:"n,positive"     rejects 0, which is indistinguishable from the default
//	yaml:",line"          receives the line number at which the struct starts
//
// The options of a map apply to its values.
func (d Document) Decode(into any) error {
	if d.body == nil {
		return nil
	}
	r := reader{file: d.File}
	r.value(d.body, reflect.ValueOf(into).Elem(), "", nil)
	if len(r.problems) == 0 {
		return nil
	}
	return fault.Wrap(fault.Invalid, errors.Join(append(r.problems, d.Hint())...))
}

// MaxProblems is the number of problems after which decoding stops.
const MaxProblems = 100

// Problem is one error in a file. Use [fault.List] to extract the problems from the error that Decode
// returns.
type Problem struct {
	File         string
	Line, Column int
	Text         string
}

// WithoutLocation returns the message without its position, for [diag.WithoutLocation]. It escapes
// unprintable characters, because a field's path can contain keys from the file.
func (p *Problem) WithoutLocation() string { return escape.Line(p.Text) }

// Error returns the message, prefixed with the position if the file has a name.
func (p *Problem) Error() string {
	if p.File == "" {
		return p.WithoutLocation()
	}

	place := p.File
	for _, n := range []int{p.Line, p.Column} {
		if n > 0 { // 0 means unknown
			place += fmt.Sprintf(":%d", n)
		}
	}
	return place + ": " + p.WithoutLocation()
}

type reader struct {
	file     string
	problems []error
}

func (r *reader) bad(n *yaml.Node, path, format string, args ...any) {
	if len(r.problems) == MaxProblems {
		return
	}

	var fields []string
	if path != "" {
		fields, path = diag.Field.Refs(path), path+": "
	}
	line, column := place(n)
	problem := &Problem{r.file, line, column, path + fmt.Sprintf(format, args...)}
	r.problems = append(r.problems, fault.About(problem, fields...))
}

func (r *reader) value(n *yaml.Node, out reflect.Value, path string, options []string) {
	if len(r.problems) == MaxProblems {
		return
	}
	if out.Kind() == reflect.Pointer {
		out.Set(reflect.New(out.Type().Elem()))
		out = out.Elem()
	}

	text, isText := scalar(n)
	filled := slices.Contains(options, "filled")
	if to, ok := out.Addr().Interface().(encoding.TextUnmarshaler); ok {
		if !isText {
			r.bad(n, path, "must be a string")
		} else if err := to.UnmarshalText([]byte(text)); err != nil {
			r.bad(n, path, "%v", err)
		}
		return
	}

	switch out.Kind() {
	case reflect.Struct:
		r.fields(n, out, path)
	case reflect.Slice:
		values := []*yaml.Node{n}
		switch {
		case n.Kind == yaml.SequenceNode:
			values = n.Content
		case isNull(n) && n.Value != "" && slices.Contains(options, "null"):
			return
		case !isText || !slices.Contains(options, "one"):
			r.bad(n, path, "must be a list")
			return
		}
		if len(values) == 0 && filled {
			r.bad(n, path, "must not be an empty list: specify at least one value")
		}
		out.Set(reflect.MakeSlice(out.Type(), len(values), len(values)))
		for i, v := range values {
			r.value(v, out.Index(i), fmt.Sprintf("%s[%d]", path, i), options)
		}
	case reflect.Map:
		if n.Kind != yaml.MappingNode {
			r.bad(n, path, "must be a mapping")
			return
		}
		out.Set(reflect.MakeMapWithSize(out.Type(), len(n.Content)/2))
		for key, v := range pairs(n) {
			value := reflect.New(out.Type().Elem()).Elem()
			r.value(v, value, join(path, key.Value), options)
			out.SetMapIndex(reflect.ValueOf(key.Value), value)
		}
	case reflect.String:
		if !isText || text == "" && filled {
			r.bad(n, path, "must be a string")
			return
		}
		out.SetString(text)
	case reflect.Bool:
		b := strings.EqualFold(text, "true")
		switch {
		case n.Tag != boolTag:
			r.bad(n, path, "must be true or false")
		case !b && filled:
			r.bad(n, path, "false has no meaning here: remove the field")
		default:
			out.SetBool(b)
		}
	case reflect.Int, reflect.Int64:
		i, ok := integer(n)
		if !ok && slices.Contains(options, "size") {
			var err error
			if i, err = units.Size(text); err != nil {
				r.bad(n, path, "%v", err)
				return
			}
			ok = true
		}
		if ok && i == 0 && slices.Contains(options, "positive") {
			r.bad(n, path, "must be at least 1: 0 does not turn it off; remove the entry instead")
			return
		}
		if !ok || out.OverflowInt(i) {
			r.bad(n, path, "must be a whole number")
			return
		}
		out.SetInt(i)
	case reflect.Float64:
		if f, ok := float(n); ok {
			out.SetFloat(f)
		} else {
			r.bad(n, path, "must be a number such as 0.5")
		}
	default:
		r.bad(n, path, "cannot be set in a file")
	}
}

func (r *reader) fields(n *yaml.Node, out reflect.Value, path string) {
	if isNull(n) && path != "" && !strings.HasSuffix(path, "]") {
		return // everything under the key is commented out
	}
	if n.Kind != yaml.MappingNode {
		r.bad(n, path, "must be a mapping")
		return
	}

	fields, options := map[string]reflect.Value{}, map[string][]string{}
	for i := range out.NumField() {
		name, rest, _ := strings.Cut(out.Type().Field(i).Tag.Get("yaml"), ",")
		if name != "" && name != "-" {
			fields[name], options[name] = out.Field(i), strings.Split(rest, ",")
		} else if rest == "line" {
			line, _ := place(n)
			out.Field(i).SetInt(int64(line))
		}
	}

	for key, value := range pairs(n) {
		if field, known := fields[key.Value]; known {
			r.value(value, field, join(path, key.Value), options[key.Value])
		} else if len(r.problems) < MaxProblems {
			r.bad(key, path, "unknown field %.60q%s", key.Value, names.Suggest(key.Value, sortedKeys(fields)))
		}
	}
}
