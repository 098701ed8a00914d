// Package revision identifies a version of the mesh's state by (epoch, term, index), compared in that order.
// Revocations, staleness fences, rollouts and watermarks use revisions instead of timestamps, because clocks
// differ between machines.
//
// It is a separate package so that the domain packages (keyring, policy) can use revisions without depending
// on a storage engine.
package revision

import (
	"cmp"
	"fmt"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Revision identifies a version of the state. Epoch increases on a restore, a recovery or a change of storage
// engine. Index increases with each commit, and may have gaps. The zero Revision precedes every state.
//
// Term is the term of the leader that committed the state. If a control node loses stored data, two leaders
// can write different commits at the same index, and the later leader's commit is then ordered later. A Term
// of 0 means that the term is unknown, as with etcd, and only the index is compared.
type Revision struct {
	Epoch uint64 `json:"epoch"`
	Term  uint64 `json:"term,omitempty"`
	Index uint64 `json:"index"`
}

// Compare returns -1 if r is before o, +1 if it is after o, and 0 if both identify the same state.
func (r Revision) Compare(o Revision) int {
	if c := cmp.Compare(r.Epoch, o.Epoch); c != 0 {
		return c
	}
	if c := cmp.Compare(r.Term, o.Term); c != 0 && r.Term != 0 && o.Term != 0 {
		return c
	}
	return cmp.Compare(r.Index, o.Index)
}

// Same reports whether r and o identify the same state. Unlike ==, it treats an unknown term as equal to any
// term.
func (r Revision) Same(o Revision) bool { return r.Compare(o) == 0 }

// Before reports whether r identifies an earlier state than o.
func (r Revision) Before(o Revision) bool { return r.Compare(o) < 0 }

// MayFollow reports whether event could have happened after other, given the revisions at which the two were
// decided. It returns false if event's revision is unknown.
func MayFollow(event, other Revision) bool { return !event.IsZero() && !event.Before(other) }

// IsZero reports whether r is the zero Revision, which identifies no state.
func (r Revision) IsZero() bool { return r == Revision{} }

// String formats r as epoch.index, such as 1.42, for display and logs.
func (r Revision) String() string { return fmt.Sprintf("%d.%d", r.Epoch, r.Index) }

// Exact formats r as epoch.term.index, such as 1.7.42, for machine use. If the term is unknown, it is the
// same as String.
func (r Revision) Exact() string { return string(r.AppendExact(nil)) }

// AppendExact appends the result of [Revision.Exact] to b.
func (r Revision) AppendExact(b []byte) []byte {
	b = append(strconv.AppendUint(b, r.Epoch, 10), '.')
	if r.Term != 0 {
		b = append(strconv.AppendUint(b, r.Term, 10), '.')
	}
	return strconv.AppendUint(b, r.Index, 10)
}

// Parse parses the output of [Revision.String] or [Revision.Exact].
func Parse(s string) (Revision, error) {
	var r Revision
	fields := []*uint64{&r.Epoch, &r.Index}
	if strings.Count(s, ".") == 2 {
		fields = []*uint64{&r.Epoch, &r.Term, &r.Index}
	}
	texts := strings.SplitN(s, ".", len(fields))
	valid := len(texts) == len(fields)
	for i, text := range texts {
		var err error
		*fields[i], err = strconv.ParseUint(text, 10, 64)
		valid = valid && err == nil
	}
	if !valid {
		return Revision{}, fault.New(fault.Invalid,
			"revision %.40q: must have the form EPOCH.INDEX, such as 1.42, or EPOCH.TERM.INDEX", s)
	}
	return r, nil
}
