package health

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
)

// MaxUpstreams is the maximum number of upstreams that a node lists in one report.
const MaxUpstreams = 4096

const hashSize = 4 // bytes

// Upstreams is a set of upstreams. It stores short hashes, because every proxy reports such a set every
// second.
type Upstreams map[[hashSize]byte]bool

func hashOf(route, url string) [hashSize]byte {
	sum := sha256.Sum256([]byte(route + " " + url))
	return [hashSize]byte(sum[:])
}

// Add adds a route's upstream to the set. The URL must not have a trailing slash.
func (u Upstreams) Add(route, url string) { u[hashOf(route, url)] = true }

// Has reports whether an upstream was added.
func (u Upstreams) Has(route, url string) bool { return u[hashOf(route, url)] }

// Bytes encodes the set for node reports and the mesh status.
func (u Upstreams) Bytes() []byte {
	out := make([]byte, 0, hashSize*len(u))
	for _, h := range slices.SortedFunc(maps.Keys(u), func(a, b [hashSize]byte) int {
		return slices.Compare(a[:], b[:])
	}) {
		out = append(out, h[:]...)
	}
	return out
}

// Merge adds the upstreams encoded by [Upstreams.Bytes] to u, and returns u.
func (u Upstreams) Merge(encoded []byte) Upstreams {
	for ; len(encoded) >= hashSize; encoded = encoded[hashSize:] {
		u[[hashSize]byte(encoded)] = true
	}
	return u
}

// UpstreamError is the failure of an upstream that is reachable, such as a refused login.
type UpstreamError struct{ Code, Text string }

func (e UpstreamError) Error() string { return e.Text }

// UpstreamCode returns FailingUpstream.Code for an upstream's failure.
func UpstreamCode(err error) string {
	e, _ := errors.AsType[UpstreamError](err)
	return cmp.Or(e.Code, diag.WarnUpstreamDown)
}
