// Package directory indexes sessions and users in the memory of each control node, so that a question about
// one user does not read the others, and a question about all users decrypts nothing.
//
// A [Mirror] follows the stored records and hands out immutable [Snapshot]s. [Users] is the part of a
// snapshot that access reviews read.
//
// Invariants. The directory is only a cache: it stores nothing, and no token is issued from it. It holds no
// secret of a sign-in. Until it has read all records, it returns an error instead of a partial answer.
//
// It leaves encryption, and whether a session is still valid, to node/signins. See docs/decisions/0102.
package directory

import (
	"cmp"
	"iter"
	"maps"
	"slices"
	"strings"

	"github.com/google/btree"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type tree = btree.BTreeG[*Entry]

// The indexes of a snapshot.
const (
	byID = iota
	bySubject
	byAddress
	byDevice
	newestSessions
	usersByEmail
	indexCount
)

// index defines which entries a tree has, and their order. The ID breaks ties.
type index struct {
	has     func(*Entry) bool
	compare func(a, b *Entry) int
}

var indexes = [indexCount]index{ // never written
	byID: {
		func(*Entry) bool { return true },
		func(_, _ *Entry) int { return 0 }},
	bySubject: {
		func(e *Entry) bool { return e.Subject != "" },
		func(a, b *Entry) int { return strings.Compare(a.Subject, b.Subject) }},
	byAddress: {
		func(e *Entry) bool { return e.address != "" },
		func(a, b *Entry) int { return strings.Compare(a.address, b.address) }},
	byDevice: {
		func(e *Entry) bool { return e.Kind == Session && e.Device != nil },
		func(a, b *Entry) int { return strings.Compare(a.Device.Id, b.Device.Id) }},
	newestSessions: {
		func(e *Entry) bool { return e.Kind == Session },
		func(a, b *Entry) int { return cmp.Compare(b.signedIn, a.signedIn) }},
	usersByEmail: {
		func(e *Entry) bool { return e.Kind == User },
		func(a, b *Entry) int { return a.Position().Compare(b.Position()) }},
}

func (x index) order(a, b *Entry) int {
	if c := x.compare(a, b); c != 0 {
		return c
	}
	return strings.Compare(a.ID, b.ID)
}

// Snapshot is the directory at one moment. It is safe for concurrent use.
type Snapshot struct {
	trees   [indexCount]*tree
	damaged map[string]error // by ID: records that cannot be decoded
}

func newSnapshot() *Snapshot {
	const degree = 32
	s := &Snapshot{damaged: map[string]error{}}
	for i, x := range indexes {
		s.trees[i] = btree.NewG(degree, func(a, b *Entry) bool { return x.order(a, b) < 0 })
	}
	return s
}

// clone takes constant time, because the trees are copied on write.
func (s *Snapshot) clone() *Snapshot {
	out := &Snapshot{damaged: maps.Clone(s.damaged)}
	for i, t := range s.trees {
		out.trees[i] = t.Clone()
	}
	return out
}

// insert adds an entry whose ID is not present.
func (s *Snapshot) insert(e *Entry) {
	for i, x := range indexes {
		if x.has(e) {
			s.trees[i].ReplaceOrInsert(e)
		}
	}
}

// remove accepts nil.
func (s *Snapshot) remove(e *Entry) {
	for i, x := range indexes {
		if e != nil && x.has(e) {
			s.trees[i].Delete(e)
		}
	}
}

func (s *Snapshot) get(id string) *Entry {
	e, _ := s.trees[byID].Get(&Entry{ID: id})
	return e
}

func (s *Snapshot) all(index int) iter.Seq[*Entry] {
	return func(yield func(*Entry) bool) { s.trees[index].Ascend(yield) }
}

// find returns the entries of the pivot's kind that an index does not distinguish from the pivot.
func (s *Snapshot) find(index int, pivot *Entry) (found []*Entry) {
	s.trees[index].AscendGreaterOrEqual(pivot, func(e *Entry) bool {
		equal := indexes[index].compare(e, pivot) == 0
		if equal && e.Kind == pivot.Kind {
			found = append(found, e)
		}
		return equal
	})
	return found
}

// Damage returns the error of a record that is missing because it cannot be decoded, if its ID is relevant.
func (s *Snapshot) Damage(relevant func(id string) bool) error {
	for id, err := range s.damaged {
		if relevant(id) {
			return err
		}
	}
	return nil
}

// WithSubject returns the entries of one account.
func (s *Snapshot) WithSubject(kind Kind, subject string) []*Entry {
	return s.find(bySubject, &Entry{Kind: kind, Subject: subject})
}

// WithAddress returns the entries with an e-mail address, verified or not, in any letter case.
func (s *Snapshot) WithAddress(kind Kind, email string) []*Entry {
	return s.find(byAddress, &Entry{Kind: kind, address: Fold(email)})
}

// ofUser returns the entries with a subject or a verified e-mail address.
func (s *Snapshot) ofUser(kind Kind, name string) []*Entry {
	byEmail := slices.DeleteFunc(s.WithAddress(kind, name), func(e *Entry) bool {
		return e.Subject == name || !strings.EqualFold(e.Email, name)
	})
	return append(s.WithSubject(kind, name), byEmail...)
}

// Sessions yields all stored sessions, newest first. Some may have ended.
func (s *Snapshot) Sessions() iter.Seq[*Entry] { return s.all(newestSessions) }

// SessionCount returns the number of stored sessions.
func (s *Snapshot) SessionCount() int { return s.trees[newestSessions].Len() }

// SessionsNamed is Sessions for one session ID, subject, verified e-mail address or device name.
func (s *Snapshot) SessionsNamed(name string) iter.Seq[*Entry] {
	found := s.ofUser(Session, name)
	if e := s.get(name); e != nil && e.Kind == Session {
		found = append(found, e)
	}

	_, id, _ := strings.Cut(name, "/")
	for _, e := range s.find(byDevice, &Entry{Kind: Session, Device: &iapmeshv1.Device{Id: id}}) {
		if e.DeviceName() == name {
			found = append(found, e)
		}
	}

	slices.SortFunc(found, indexes[newestSessions].order)
	return slices.Values(slices.Compact(found))
}

// Grants returns the grants in the records whose IDs begin with a prefix, by record ID.
func (s *Snapshot) Grants(prefix string) map[string][]*iapmeshv1.StoredGrant {
	found := map[string][]*iapmeshv1.StoredGrant{}
	s.trees[byID].AscendRange(&Entry{ID: prefix}, &Entry{ID: prefix + "\xff"}, func(e *Entry) bool {
		if e.Kind == Grants {
			found[e.ID] = e.details.grants
		}
		return true
	})
	return found
}
