// Package revision names a state of the mesh: (epoch, term, index), compared in that order. Revocation,
// staleness fences, rollouts and watermarks speak of revisions, because clocks differ between machines and
// revisions do not.
//
// It is a package of its own because the domain (keyring, policy) must speak of revisions without knowing an
// engine.
package revision

import (
	"cmp"
	"fmt"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Revision names a state. Epoch grows on restore, recovery and change of engine; Index with each commit, with
// gaps. The zero Revision is before every state.
//
// Term is the leader's whose commit made the state. Two leaders can write different commits under one index,
// if a control node forgot what it had stored: the commit of the later leader then counts as later. 0 means
// that the term is not known, as with etcd; then the index decides.
type Revision struct {
	Epoch uint64 `json:"epoch"`
	Term  uint64 `json:"term,omitempty"`
	Index uint64 `json:"index"`
}

// Compare orders revisions: negative if r is before o.
func (r Revision) Compare(o Revision) int {
	if c := cmp.Compare(r.Epoch, o.Epoch); c != 0 {
		return c
	}
	if c := cmp.Compare(r.Term, o.Term); c != 0 && r.Term != 0 && o.Term != 0 {
		return c
	}
	return cmp.Compare(r.Index, o.Index)
}

// Same reports whether r and o name one state. == is stricter: it also tells a known term from one that is
// not known.
func (r Revision) Same(o Revision) bool { return r.Compare(o) == 0 }

// Before reports whether r names an earlier state than o.
func (r Revision) Before(o Revision) bool { return r.Compare(o) < 0 }

// MayFollow reports whether an event can have happened after another one, given the revisions of the states
// in which they were decided. It is false if the event's revision is not known.
func MayFollow(event, other Revision) bool { return !event.IsZero() && !event.Before(other) }

// IsZero reports whether r names no state.
func (r Revision) IsZero() bool { return r == Revision{} }

// String is epoch.index, such as 1.42: for people and logs.
func (r Revision) String() string { return fmt.Sprintf("%d.%d", r.Epoch, r.Index) }

// Exact is epoch.term.index, such as 1.7.42, or String if the term is not known: for programs.
func (r Revision) Exact() string { return string(r.AppendExact(nil)) }

// AppendExact appends Exact to b.
func (r Revision) AppendExact(b []byte) []byte {
	b = append(strconv.AppendUint(b, r.Epoch, 10), '.')
	if r.Term != 0 {
		b = append(strconv.AppendUint(b, r.Term, 10), '.')
	}
	return strconv.AppendUint(b, r.Index, 10)
}

// Parse reads what String or Exact wrote.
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
