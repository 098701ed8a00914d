package diag

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/escape"
)

// The kinds of objects that appear only in errors.
const (
	AdminRole Kind = "role"  // identified by name
	Field     Kind = "field" // a field path in node.yaml or a request, such as "audit.export[0].file"
)

// EtcdField is the field that an [ErrorNoLeader] refers to if the mesh uses etcd.
const EtcdField = "store.endpoints"

// FieldError returns an Invalid error about a field. The message is the field's path followed by the
// formatted text, as in FieldError("log.level", " %q: expected debug or info", level).
func FieldError(path, format string, args ...any) error {
	problem := &FieldProblem{path, fmt.Errorf(format, args...)}
	return fault.About(fault.Wrap(fault.Invalid, problem), Field.Ref(path))
}

// FieldProblem holds the field path and the detail of an error from [FieldError].
type FieldProblem struct {
	Path   string
	Detail error
}

// Error escapes unprintable characters, because the path and the detail can contain the user's text.
func (p *FieldProblem) Error() string { return escape.Line(p.Path + p.Detail.Error()) }
func (p *FieldProblem) Unwrap() error { return p.Detail }

// located is an error with a location prefix, as returned by [At].
type located struct {
	error
	location string
}

func (l *located) Error() string           { return l.location + ": " + l.error.Error() }
func (l *located) Unwrap() error           { return l.error }
func (l *located) WithoutLocation() string { return WithoutLocation(l.error) }

// At prefixes the message of err with a location, such as "mesh.yaml:3" or "Route/wiki". The location is
// escaped, because it can contain a name that is not valid.
func At(location string, err error) error { return &located{err, escape.Line(location)} }

// WithoutLocation returns the message of one error from [fault.List], without its location prefixes.
func WithoutLocation(problem error) string {
	var l interface{ WithoutLocation() string }
	if errors.As(problem, &l) {
		return l.WithoutLocation()
	}
	return problem.Error()
}

// InField prefixes the message of err with a field's path, and adds the field to the error's objects.
func InField(path string, err error) error {
	return fault.About(fmt.Errorf("%s: %w", path, err), Field.Ref(path))
}

// missing is an error about a reference to an object that does not exist, as returned by [Missing].
type missing struct {
	error
	object string
}

func (m *missing) Unwrap() error { return m.error }

// Missing records that err is about a reference to an object that does not exist, such as "zone/shop". It
// changes neither the message nor the objects of err, which identify the resource that has the reference.
func Missing(object string, err error) error { return &missing{err, object} }

// MissingIn returns the object that [Missing] has recorded in one error from [fault.List], or "".
func MissingIn(problem error) string {
	if m, ok := errors.AsType[*missing](problem); ok {
		return m.object
	}
	return ""
}

// In returns the name of the first object of this kind that err concerns, or "".
func (k Kind) In(err error) string { return cmp.Or(k.Names(fault.InfoOf(err).Objects)...) }

// The keys in an audit record's detail that explain a denial.
const (
	DetailCause         = "cause"
	DetailGroupsUnknown = "groups_unknown"
	DetailGroupsCause   = "groups_cause"
	DetailForwardedFor  = "forwarded_for"
)

// RefusalCause returns the cause for a request that was refused with this HTTP status before any rule was
// evaluated. err may be nil.
func RefusalCause(status int, err error) string {
	switch {
	case status != http.StatusUnauthorized:
		return CauseOther
	case fault.CodeOf(err) == ErrorSessionRevoked:
		return CauseRevoked
	}
	return CauseNoSession
}
