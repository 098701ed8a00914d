// Package feature lists what each release has added to the replicated state, so that no node receives state
// that it cannot understand. Nodes report the names of the features that they support. The leader
// (node/control/txn) determines which features a commit would use for the first time, and rejects the commit
// while any trusted node lacks one of them.
//
// Once a feature has been used, it stays in use. Nodes older than [Floor] are excluded by the same mechanism.
// The package does no I/O. See docs/decisions/0051-features-are-gated-by-name.md.
package feature

import (
	"encoding/json"
	"regexp"
	"slices"
	"strings"

	"golang.org/x/mod/semver"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// Format is the newest format of the state and the data directory that this binary can read. Release 0.1
// wrote format 1 and release 0.2 wrote format 2, but neither recorded the number. Format 3 is format 2 plus a
// list of the features in use.
const Format = 3

// Feature describes a capability that nodes of an older release lack, and the changes that enable it.
type Feature struct {
	Name  string // lower-case letters, digits and dashes
	Since string // the first release that supports the feature, such as "0.9"

	// Resources lists new kinds and fields of mesh.yaml, such as "Database" or "Route.allow.tools".
	Resources []string
	// Values maps existing fields of mesh.yaml to a regular expression that matches their new values, such as
	// "Route.upstreams.url": "^ssh://". A new name in the Cedar schema is treated as a value of "Policy.cedar".
	Values map[string]string
	// UsedBy reports whether a resource uses the feature, for cases that Resources and Values cannot express,
	// such as a raised limit. It may be nil.
	UsedBy func(kind string, spec []byte) bool
	// Records lists new fields and enum values in the state's protobuf messages, such as "Node.dial_out" or
	// "ROLE_RECORDER".
	Records []string
	// Keys lists new key prefixes in the state. Each kind of revocation has its own prefix, such as
	// "revocation/email/".
	Keys []string
	// Optional lists new Records and Keys that do not enable the feature, because an older node makes correct
	// decisions without them.
	Optional []string
}

// Table lists the features that a binary supports.
type Table []Feature

// Names returns the sorted names of all features.
func (t Table) Names() []string {
	return t.where(func(Feature) bool { return true })
}

// Of returns the sorted names of the features that a release supports.
func (t Table) Of(release string) []string {
	return t.where(func(f Feature) bool { return semver.Compare("v"+f.Since, "v"+release) <= 0 })
}

func (t Table) where(is func(Feature) bool) []string {
	var names []string
	for _, f := range t {
		if is(f) {
			names = append(names, f.Name)
		}
	}
	slices.Sort(names)
	return names
}

// OfResource returns the features that a resource uses. spec is the resource's canonical JSON.
func (t Table) OfResource(kind string, spec []byte) []string {
	doc := &document{found: []json.RawMessage{spec}}
	values := func(field string) []json.RawMessage {
		of, path, _ := strings.Cut(field, ".")
		if of != kind {
			return nil
		}
		return doc.valuesAt(path)
	}

	return t.where(func(f Feature) bool {
		if f.UsedBy != nil && f.UsedBy(kind, spec) {
			return true
		}
		for field, pattern := range f.Values {
			if found := values(field); len(found) > 0 && anyMatches(found, regexp.MustCompile(pattern)) {
				return true
			}
		}
		return slices.ContainsFunc(f.Resources, func(field string) bool { return len(values(field)) > 0 })
	})
}

// document holds the JSON values at one path of a resource. It parses them once, when a field is first read.
type document struct {
	found  []json.RawMessage
	fields map[string]*document
}

// valuesAt returns the values at a path such as "allow.tools". It descends into every element of any array
// along the path.
func (d *document) valuesAt(path string) []json.RawMessage {
	if path == "" {
		return d.found
	}
	if d.fields == nil {
		d.parse()
	}

	name, rest, _ := strings.Cut(path, ".")
	if d.fields[name] == nil {
		return nil
	}
	return d.fields[name].valuesAt(rest)
}

func (d *document) parse() {
	d.fields = map[string]*document{}
	for _, value := range d.found {
		for _, element := range elements(value) {
			var fields map[string]json.RawMessage
			if json.Unmarshal(element, &fields) != nil {
				continue
			}

			for name, field := range fields {
				if d.fields[name] == nil {
					d.fields[name] = new(document)
				}
				d.fields[name].found = append(d.fields[name].found, field)
			}
		}
	}
}

// elements returns the elements of a JSON array, or the value itself if it is not an array.
func elements(value json.RawMessage) []json.RawMessage {
	var list []json.RawMessage
	if json.Unmarshal(value, &list) != nil {
		return []json.RawMessage{value}
	}
	return list
}

func anyMatches(values []json.RawMessage, pattern *regexp.Regexp) bool {
	for _, value := range values {
		for _, element := range elements(value) {
			var text string
			if json.Unmarshal(element, &text) != nil {
				text = string(element) // match numbers and objects by their JSON encoding
			}
			if pattern.MatchString(text) {
				return true
			}
		}
	}
	return false
}

// OfRecord returns the features that a state record uses. m is nil if only the record's key is known.
func (t Table) OfRecord(key string, m protoreflect.Message) []string {
	set := map[string]bool{}
	if m != nil {
		collect(m, set)
	}
	return t.where(func(f Feature) bool {
		return slices.ContainsFunc(f.Keys, func(prefix string) bool { return strings.HasPrefix(key, prefix) }) ||
			slices.ContainsFunc(f.Records, func(name string) bool { return set[name] })
	})
}

// collect adds the fields and enum values that are set in a message, named as in Feature.Records.
func collect(m protoreflect.Message, set map[string]bool) {
	value := func(field protoreflect.FieldDescriptor, v protoreflect.Value) {
		if field.Message() != nil {
			collect(v.Message(), set)
		} else if enum := field.Enum(); enum != nil && enum.Values().ByNumber(v.Enum()) != nil {
			set[string(enum.Values().ByNumber(v.Enum()).Name())] = true
		}
	}

	for field, v := range m.Range {
		set[string(m.Descriptor().Name())+"."+string(field.Name())] = true
		switch {
		case field.IsList():
			for i := range v.List().Len() {
				value(field, v.List().Get(i))
			}
		case field.IsMap():
			for _, element := range v.Map().Range {
				value(field.MapValue(), element)
			}
		default:
			value(field, v)
		}
	}
}

// Missing returns the names in wanted that are not in have.
func Missing(wanted, have []string) []string {
	return slices.DeleteFunc(slices.Clone(wanted), func(name string) bool { return slices.Contains(have, name) })
}

// Union returns the names in all lists, sorted and without duplicates.
func Union(lists ...[]string) []string {
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(lists...))))
}

// Text formats feature names for a message, as in "feature a" or "features a, b". It omits Gate if there are
// other names, because users never request Gate directly.
func Text(names []string) string {
	if asked := Missing(names, []string{Gate}); len(asked) > 0 {
		names = asked
	}
	if len(names) == 1 {
		return "feature " + names[0]
	}
	return "features " + strings.Join(names, ", ")
}

// maxReported limits how many features a node may report, because they are stored in its node record.
const maxReported = 128

var nameRule = lazy.MustCompile(`^[a-z][a-z0-9-]{0,39}$`)

// Validate checks the number and syntax of the feature names that a node reports. It accepts unknown names,
// because the node may run a newer release.
func Validate(names []string) error {
	if len(names) > maxReported {
		return fault.New(fault.Invalid, "features: too many (%d; the limit is %d)", len(names), maxReported)
	}
	for _, name := range names {
		if !nameRule.MatchString(name) {
			return fault.New(fault.Invalid, "feature %.50q: must be at most 40 lower-case letters, digits and dashes",
				name)
		}
	}
	return nil
}
