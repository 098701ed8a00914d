package oauth2proxy

import (
	"errors"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/pelletier/go-toml/v2"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// MaxFile is the maximum size of a configuration file, in bytes.
const MaxFile = 256 << 10

// options holds the options from a configuration file. Its methods convert values as oauth2-proxy does, with
// viper's weak typing, and record which options were read. Errors never include a value, because it may be a
// secret.
type options struct {
	values map[string]any // as decoded from TOML
	read   map[string]bool
	errs   []error
}

func parse(data []byte) (*options, error) {
	if len(data) > MaxFile {
		return nil, fault.New(fault.Invalid, "the file is %d bytes; the limit is %d", len(data), MaxFile)
	}

	var values map[string]any
	if err := toml.Unmarshal(data, &values); err != nil {
		where := "the file is not TOML"
		if e, ok := errors.AsType[*toml.DecodeError](err); ok {
			line, _ := e.Position()
			where = "line " + strconv.Itoa(line) + " is not TOML"
		}
		return nil, fault.New(fault.Invalid, "%s, or repeats an option: expected an oauth2-proxy --config file, "+
			"with lines such as client_id = \"ID\". The YAML alpha configuration is not supported", where)
	}
	if len(values) == 0 {
		return nil, fault.New(fault.Invalid, "the file contains no options")
	}

	o := &options{values: map[string]any{}, read: map[string]bool{}}
	for _, key := range slices.Sorted(maps.Keys(values)) {
		name := strings.ToLower(key)
		if _, duplicate := o.values[name]; duplicate {
			return nil, fault.New(fault.Invalid, "%.60q is set twice", name)
		}
		o.values[name] = values[key]
	}
	return o, nil
}

func (o *options) wrong(name, want string) {
	o.errs = append(o.errs, fault.New(fault.Invalid, "%s: expected %s", name, want))
}

func scalar(value any) (string, bool) {
	switch v := value.(type) {
	case nil:
		return "", true
	case string:
		return v, true
	case int64:
		return strconv.FormatInt(v, 10), true
	}
	return "", false
}

func (o *options) text(name string) string {
	o.read[name] = true
	text, ok := scalar(o.values[name])
	if !ok {
		o.wrong(name, "a quoted string")
	}
	return text
}

// list reads a list option, which may also be a comma-separated string. Spaces around the commas are not
// trimmed.
func (o *options) list(name string) (out []string) {
	values, isList := o.values[name].([]any)
	if !isList {
		if text := o.text(name); text != "" {
			return strings.Split(text, ",")
		}
	}
	o.read[name] = true
	for _, value := range values {
		text, ok := scalar(value)
		if !ok {
			o.wrong(name, "a list of quoted strings")
		}
		out = append(out, text)
	}
	return out
}

func (o *options) flag(name string, defaultValue bool) bool {
	o.read[name] = true
	switch v := o.values[name].(type) {
	case nil:
		return defaultValue
	case bool:
		return v
	}
	text, _ := scalar(o.values[name])
	value, err := strconv.ParseBool(text)
	if err != nil {
		o.wrong(name, "true or false")
	}
	return value
}

func (o *options) duration(name string) time.Duration {
	if nanoseconds, ok := o.values[name].(int64); ok {
		o.read[name] = true
		return time.Duration(nanoseconds)
	}
	text := o.text(name)
	d, err := time.ParseDuration(text)
	if text != "" && err != nil {
		o.wrong(name, `a duration such as "8h"`)
	}
	return d
}

// has reports whether an option has a non-empty value. It does not mark the option as read.
func (o *options) has(name string) bool {
	switch v := o.values[name].(type) {
	case nil:
		return false
	case string:
		return v != ""
	case []any:
		return len(v) > 0
	}
	return true
}

// unread returns the sorted names of the options that are set but were never read.
func (o *options) unread() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(o.values)),
		func(name string) bool { return o.read[name] || !o.has(name) })
}
