package fault

import (
	"cmp"
	"slices"
	"strings"

	"google.golang.org/grpc/status"
)

// Info is the machine-readable part of an error. Package internal/diag defines the codes and objects.
type Info struct {
	Code       string   // such as "no_leader"
	Objects    []string // such as "route/wiki"
	Incomplete bool     // objects may have been left out, to limit the size of a response
}

// described attaches an Info to an error without changing its message or kind.
type described struct {
	error
	info Info
}

func (d *described) Unwrap() error { return d.error }

// WithCode attaches a specific code and the affected objects to err. It returns nil if err is nil.
func WithCode(err error, code string, objects ...string) error {
	if err == nil {
		return nil
	}
	return &described{err, Info{Code: code, Objects: objects}}
}

// About attaches the affected objects to err without changing its code. It returns nil if err is nil.
func About(err error, objects ...string) error { return WithCode(err, "", objects...) }

// DefaultCode returns the code for errors of this kind that have no specific code, such as "not_found".
func (k Kind) DefaultCode() string { return strings.ReplaceAll(k.String(), " ", "_") }

// CodeOf returns the code from [InfoOf], or "" if err is nil.
func CodeOf(err error) string { return InfoOf(err).Code }

// InfoOf returns the code and all objects in err's tree. The code is the outermost specific code, or the
// default code for err's kind if there is none. InfoOf also accepts gRPC status errors.
func InfoOf(err error) Info {
	var info Info
	if err != nil {
		info.collect(err)
		info.Code = cmp.Or(info.Code, FromCode(statusCode(err)).DefaultCode())
	}
	return info
}

func (i *Info) collect(err error) {
	switch e := err.(type) { //nolint:errorlint // visits each error in the tree
	case *described:
		i.merge(e.info)
		i.collect(e.error)
	case interface{ Unwrap() error }:
		i.collect(e.Unwrap())
	case interface{ Unwrap() []error }:
		for _, joined := range e.Unwrap() {
			i.collect(joined)
		}
	case interface{ GRPCStatus() *status.Status }:
		i.merge(decodeInfo(e.GRPCStatus()))
	}
}

func (i *Info) merge(inner Info) {
	i.Code = cmp.Or(i.Code, inner.Code)
	i.Incomplete = i.Incomplete || inner.Incomplete
	for _, object := range inner.Objects {
		if !slices.Contains(i.Objects, object) {
			i.Objects = append(i.Objects, object)
		}
	}
}
