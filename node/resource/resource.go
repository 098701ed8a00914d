// Package resource defines the resource kinds of mesh.yaml. It parses them strictly, validates them
// individually and as a set, and compiles a complete set into an immutable Configuration, which includes the
// routing table and the policies. It does no I/O and does not read the clock.
//
// Resources are transmitted and hashed as canonical JSON. YAML is only the format in which people write them.
package resource

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/units"
)

// Size limits in bytes. MaxSpec applies to one resource's canonical JSON, and MaxFile to one mesh.yaml. A
// route may list every employee, so it has a higher limit, MaxRouteSpec, which still fits in one commit to
// the store.
const (
	MaxSpec      = 256 << 10
	MaxRouteSpec = 768 << 10
	MaxFile      = 8 << 20
)

// MaxResources is the maximum number of resources in a configuration.
const MaxResources = 5000

// CheckCount returns an Exhausted error if the number of resources exceeds MaxResources.
func CheckCount(resources int) error {
	if resources > MaxResources {
		return fault.New(fault.Exhausted, "too many resources (%d; the "+
			"limit is %d): %s", resources, MaxResources, fewerResources)
	}
	return nil
}

const fewerResources = "give a route several hosts or a wildcard, use paths in its rules instead of a " +
	"route for each path, or run a second mesh"

func checkSize(ref Ref, spec []byte) error {
	limit, advice := MaxSpec, "split it into several resources"
	if ref.Kind == "Route" {
		limit, advice = MaxRouteSpec, "list groups instead of individual users"
	}
	if len(spec) > limit {
		return ref.errorf(fault.Invalid, "too long (%d bytes; the limit is %d): %s", len(spec), limit, advice)
	}
	return nil
}

// Ref identifies a resource by its kind and name.
type Ref struct{ Kind, Name string }

func (r Ref) String() string { return r.Kind + "/" + r.Name }

// Compare orders references in the same way as their String values.
func (r Ref) Compare(other Ref) int {
	if r.Kind == other.Kind {
		return strings.Compare(r.Name, other.Name)
	}
	return strings.Compare(r.Kind+"/", other.Kind+"/")
}

// Spec is one resource of any kind.
type Spec interface {
	Ref() Ref
	validate() error // checks this resource in isolation and returns all problems
	setSource(file string, line int)
}

// Document is a parsed resource together with its canonical JSON, its hash and its source location.
type Document struct {
	Spec   Spec
	JSON   []byte
	Hash   [32]byte
	Source string // file:line

	// ConventionalEndpoints is set for an MCP route without a path, unless release 0.4 or earlier stored it and
	// it has not changed since. Up to 0.8, nodes apply the tool rules of such an old route to every path. The
	// value is stored in the manifest, so it affects neither JSON nor Hash. See [Document.Replacing].
	ConventionalEndpoints bool
}

// Ref returns the kind and name of the document's resource.
func (d Document) Ref() Ref { return d.Spec.Ref() }

// NewSpec returns an empty spec of the given kind.
func NewSpec(kind string) (Spec, error) {
	switch kind {
	case "Route":
		return &Route{}, nil
	case "IdentityProvider":
		return &IdentityProvider{}, nil
	case "Policy":
		return &Policy{}, nil
	case "Schedule":
		return &Schedule{}, nil
	case "Zone":
		return &Zone{}, nil
	case "Service":
		return &Service{}, nil
	case "TemporaryGroup":
		return &TemporaryGroup{}, nil
	case "DeviceAuthority":
		return &DeviceAuthority{}, nil
	case "Settings":
		return &Settings{}, nil
	}
	hint := cmp.Or(names.GuessType(kind, Kinds()), names.Suggest(kind, Kinds()))
	return nil, fault.New(fault.Invalid, "kind %.40q%s", kind, hint)
}

// Kinds lists the kinds of resources.
func Kinds() []string {
	return []string{"DeviceAuthority", "IdentityProvider", "Policy", "Route", "Schedule", "Service", "Settings",
		"TemporaryGroup", "Zone"}
}

// CanonicalKind resolves user input, such as "route", "routes" or "IdentityProvider", to a kind.
func CanonicalKind(s string) (string, error) {
	for _, k := range Kinds() {
		if l := strings.ToLower(s); l == strings.ToLower(k) || l == strings.ToLower(k)+"s" ||
			strings.HasSuffix(k, "y") && l == strings.ToLower(strings.TrimSuffix(k, "y"))+"ies" {
			return k, nil
		}
	}
	_, err := NewSpec(s)
	return "", err
}

// NewDocument validates a spec and encodes it.
func NewDocument(s Spec, source string) (Document, error) {
	if err := s.validate(); err != nil {
		return Document{}, diag.At(s.Ref().String(), err)
	}
	body, err := json.Marshal(s)
	if err != nil {
		return Document{}, fault.New(fault.Invalid, "%s: %w", s.Ref(), err)
	}
	if err := checkSize(s.Ref(), body); err != nil {
		return Document{}, err
	}

	route, _ := s.(*Route)
	return Document{Spec: s, JSON: body, Hash: HashOf(s.Ref(), body), Source: source,
		ConventionalEndpoints: route != nil && route.lacksEndpoint()}, nil
}

// errorf returns an error that identifies the resource both in its message and in its structured list of
// objects.
func (r Ref) errorf(kind fault.Kind, format string, args ...any) error {
	return r.about(diag.At(r.String(), fault.New(kind, format, args...)))
}

// about adds the resource to the structured list of objects of err.
func (r Ref) about(err error) error { return fault.About(err, diag.Resource(r.Kind).Ref(r.Name)) }

// noSuch returns the NotFound error for a reference to a missing resource, and suggests a similar name.
func noSuch[T any](kind, name string, existing map[string]T) error {
	return diag.Missing(diag.Resource(kind).Ref(name), fault.New(fault.NotFound, "there is no %s %.80q%s", kind,
		name, names.Suggest(name, slices.Sorted(maps.Keys(existing)))))
}

// HashOf returns the hash that identifies a resource in a manifest: the SHA-256 of its kind, name and
// canonical JSON.
func HashOf(ref Ref, spec []byte) [32]byte {
	h := sha256.New()
	fmt.Fprintf(h, "iapmesh/resource/v1\n%s\n%s\n", ref.Kind, ref.Name)
	h.Write(spec)
	return [32]byte(h.Sum(nil))
}

// FromJSON strictly decodes a resource from its canonical JSON and validates it again, because stored state
// is no more trusted than user input.
func FromJSON(ref Ref, spec []byte, source string) (Document, error) {
	return fromJSON(ref, spec, source, storedText)
}

// FromRequest is like [FromJSON], for a resource that a caller wants to apply. Like [Parse], it also refuses
// a zero duration that would turn a check off.
func FromRequest(ref Ref, spec []byte, source string) (Document, error) {
	return fromJSON(ref, spec, source, newInput)
}

func fromJSON(ref Ref, spec []byte, source string, from origin) (Document, error) {
	if err := checkSize(ref, spec); err != nil {
		return Document{}, err
	}
	s, err := NewSpec(ref.Kind)
	if err != nil {
		return Document{}, err
	}

	markGuards(s)
	dec := json.NewDecoder(strings.NewReader(string(spec)))
	dec.DisallowUnknownFields()
	if err := dec.Decode(s); err != nil {
		return Document{}, fault.New(fault.Invalid, "%s: %w", ref, err)
	}
	if _, err := dec.Token(); err != io.EOF {
		return Document{}, fault.New(fault.Invalid, "%s: unexpected text after its spec", ref)
	}
	if s.Ref() != ref {
		return Document{}, fault.New(fault.Invalid, "%s: its spec belongs to %s", ref, s.Ref())
	}
	if err := checkGuards(s); err != nil && from == newInput {
		return Document{}, err
	}
	if from == newInput {
		cleanCAs(s)
	}

	if file, line, ok := strings.Cut(source, ":"); ok {
		n, _ := strconv.Atoi(line) // a missing line number only makes messages less helpful
		s.setSource(file, n)
	}
	return NewDocument(s, source)
}

// validHead validates the kind and name that every resource has. The kind must match exactly, because it is
// part of the hashed JSON.
func validHead(ref Ref, kind string) error {
	if kind != ref.Kind {
		return fault.New(fault.Invalid, "kind %.40q: must be %s", kind, ref.Kind)
	}
	return validName("name", ref.Name)
}

func validName(field, name string) error {
	// The field's path can contain a map key from the resource.
	return fault.About(names.Valid(escape.Line(field), name), diag.Field.Ref(field))
}

// Duration is a time.Duration that is encoded in Go's syntax, such as "30s" or "12h". Zero means unset.
type Duration time.Duration

// MarshalText formats d like time.Duration.String.
func (d Duration) MarshalText() ([]byte, error) { return []byte(time.Duration(d).String()), nil }

// UnmarshalText parses Go's duration syntax, extended with days and weeks. It rejects negative durations.
func (d *Duration) UnmarshalText(b []byte) error {
	v, err := units.Duration(string(b))
	if err != nil || v < 0 {
		return fault.New(fault.Invalid, "duration %.40q: expected a value such as 30s, 5m, 12h or 7d", b)
	}
	*d = Duration(v)
	return nil
}

// Digest returns a manifest's content hash, computed over the sorted references and hashes of its resources.
func Digest(hashes map[Ref][32]byte) [32]byte {
	entries := make([]digestEntry, 0, len(hashes))
	for ref, hash := range hashes {
		entries = append(entries, digestEntry{ref, hash})
	}
	return digestEntries(entries)
}

// digestOf is like Digest, but much faster if the documents are already sorted, as in a manifest.
func digestOf(docs []Document) [32]byte {
	entries := make([]digestEntry, len(docs))
	for i, d := range docs {
		entries[i] = digestEntry{d.Ref(), d.Hash}
	}
	return digestEntries(entries)
}

type digestEntry struct {
	Ref
	hash [32]byte
}

func digestEntries(entries []digestEntry) [32]byte {
	slices.SortFunc(entries, func(a, b digestEntry) int { return a.Compare(b.Ref) })
	h := sha256.New()
	h.Write([]byte("iapmesh/manifest/v1\n"))
	var line []byte // KIND NAME HASH
	for _, e := range entries {
		line = append(append(append(append(line[:0], e.Kind...), ' '), e.Name...), ' ')
		line = append(hex.AppendEncode(line, e.hash[:]), '\n')
		h.Write(line)
	}
	return [32]byte(h.Sum(nil))
}
