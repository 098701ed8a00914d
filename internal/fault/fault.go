// Package fault defines iapmesh's fixed set of error kinds, and is the only place that maps them to gRPC
// codes and HTTP statuses. An error that crosses an API boundary carries a kind. An error without a kind is
// treated as Internal.
package fault

import (
	"context"
	"errors"
	"fmt"
)

// Kind classifies an error by how the caller should handle it.
type Kind uint8

// The error kinds. Internal is the zero value, so that a missing kind is never mistaken for a less severe
// one.
const (
	Internal        Kind = iota // a bug in iapmesh or in one of its dependencies
	Invalid                     // the request is invalid, so retrying will not help
	Unauthenticated             // the caller's identity could not be verified
	Denied                      // the caller is authenticated but not authorized
	NotFound                    // the requested object does not exist
	Conflict                    // the object changed concurrently; reread it and retry
	Exhausted                   // a limit has been reached
	Unavailable                 // a temporary failure; retry later or on another node
)

// Kinds returns all error kinds.
func Kinds() []Kind {
	return []Kind{Internal, Invalid, Unauthenticated, Denied, NotFound, Conflict, Exhausted, Unavailable}
}

func (k Kind) String() string {
	switch k {
	case Internal:
		return "internal"
	case Invalid:
		return "invalid"
	case Unauthenticated:
		return "unauthenticated"
	case Denied:
		return "denied"
	case NotFound:
		return "not found"
	case Conflict:
		return "conflict"
	case Exhausted:
		return "exhausted"
	case Unavailable:
		return "unavailable"
	}
	return fmt.Sprintf("kind(%d)", uint8(k))
}

// Error is an error with a [Kind]. Its message is shown to the caller, so it must not contain secrets.
type Error struct {
	Kind Kind
	Err  error
}

func (e *Error) Error() string { return e.Err.Error() }
func (e *Error) Unwrap() error { return e.Err }

// New returns an error of the given kind. It formats the message like fmt.Errorf, including %w.
func New(kind Kind, format string, args ...any) error {
	return &Error{Kind: kind, Err: fmt.Errorf(format, args...)}
}

// Wrap returns err with the given kind, which overrides any existing kind. It returns nil if err is nil.
func Wrap(kind Kind, err error) error {
	if err == nil {
		return nil
	}
	return &Error{Kind: kind, Err: err}
}

// KindOf returns the outermost kind in err's chain. If there is none, it returns Unavailable for a context
// error and Internal for any other error.
func KindOf(err error) Kind {
	var e *Error
	switch {
	case errors.As(err, &e):
		return e.Kind
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, context.Canceled):
		return Unavailable
	}
	return Internal
}

// List flattens the result of errors.Join into its individual errors. It returns nil if err is nil.
func List(err error) []error {
	if err == nil {
		return nil
	}
	var joined interface{ Unwrap() []error }
	if !errors.As(err, &joined) {
		return []error{err}
	}
	var out []error
	for _, e := range joined.Unwrap() {
		out = append(out, List(e)...)
	}
	return out
}

// Is reports whether err has the given kind. It returns false if err is nil.
func Is(err error, kind Kind) bool { return err != nil && KindOf(err) == kind }
