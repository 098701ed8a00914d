// Package directory indexes sessions and users in the memory of each control node, so that a query for one
// user does not read the others, and a query for all users decrypts nothing.
//
// A [Mirror] follows the stored records and provides immutable [Snapshot]s. [Users] is the part of a snapshot
// that access reviews read.
//
// Invariants. The directory is only a cache: it persists nothing, and no token is issued from it. It holds
// none of a sign-in's secrets. Until it has read all records, it returns an error instead of a partial
// result.
//
// Package node/signin/signins handles encryption and decides whether a session is still valid. See
// docs/decisions/0102.
package directory

import (
	"cmp"
	"encoding/binary"
	"hash/maphash"
	"iter"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/node/signin/internal/ranked"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type item = ranked.Item[*Entry]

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

// index defines which entries a set contains, and their order: by rank, then by compare, then by ID. Entries
// of one kind that compare as equal have the same rank. An index that only serves exact lookups ranks by a
// hash.
type index struct {
	has     func(*Entry) bool
	rank    func(*Entry) uint64
	compare func(a, b *Entry) int
}

var indexes = [indexCount]index{ // never modified
	byID: {
		func(*Entry) bool { return true },
		func(e *Entry) uint64 { return prefixRank(e.ID) },
		func(a, b *Entry) int { return strings.Compare(a.ID, b.ID) }},
	bySubject: {
		func(e *Entry) bool { return e.Subject != "" },
		func(e *Entry) uint64 { return hashRank(e.Kind, e.Subject) },
		func(a, b *Entry) int { return strings.Compare(a.Subject, b.Subject) }},
	byAddress: {
		func(e *Entry) bool { return e.address != "" },
		func(e *Entry) uint64 { return hashRank(e.Kind, e.address) },
		func(a, b *Entry) int { return strings.Compare(a.address, b.address) }},
	byDevice: {
		func(e *Entry) bool { return e.Kind == Session && e.Device != nil },
		func(e *Entry) uint64 { return hashRank(e.Kind, e.Device.Id) },
		func(a, b *Entry) int { return strings.Compare(a.Device.Id, b.Device.Id) }},
	newestSessions: {
		func(e *Entry) bool { return e.Kind == Session },
		func(e *Entry) uint64 { return math.MaxInt64 - uint64(e.signedIn) },
		func(a, b *Entry) int { return cmp.Compare(b.signedIn, a.signedIn) }},
	usersByEmail: {
		func(e *Entry) bool { return e.Kind == User },
		func(e *Entry) uint64 { return prefixRank(e.Email) },
		func(a, b *Entry) int { return a.Position().Compare(b.Position()) }},
}

var rankSeed = maphash.MakeSeed() // never modified

// hashRank returns a rank from a hash of key. It includes the kind, so that a user and their session do not
// tie.
func hashRank(kind Kind, key string) uint64 { return maphash.String(rankSeed, key) + uint64(kind) }

// prefixRank returns a rank from the first 8 bytes of key, which preserves the order of keys.
func prefixRank(key string) uint64 {
	var prefix [8]byte
	copy(prefix[:], key)
	return binary.BigEndian.Uint64(prefix[:])
}

func (x index) item(e *Entry) item { return item{Rank: x.rank(e), Value: e} }

func (x index) order(a, b *Entry) int {
	if c := x.compare(a, b); c != 0 {
		return c
	}
	return strings.Compare(a.ID, b.ID)
}

// Snapshot is the directory at one moment. It is safe for concurrent use.
type Snapshot struct {
	sets    [indexCount]*ranked.Set[*Entry]
	damaged map[string]error // decoding errors of corrupt records, by ID
}

func newSnapshot() *Snapshot {
	s := &Snapshot{damaged: map[string]error{}}
	for i, x := range indexes {
		s.sets[i] = ranked.New(x.order)
	}
	return s
}

// clone returns a copy of the snapshot. It is cheap, because the sets are copy-on-write.
func (s *Snapshot) clone() *Snapshot {
	out := &Snapshot{damaged: maps.Clone(s.damaged)}
	for i, t := range s.sets {
		out.sets[i] = t.Clone()
	}
	return out
}

// insert adds entries whose IDs are not present.
func (s *Snapshot) insert(entries []*Entry) {
	items := make([]item, 0, len(entries))
	for i, x := range indexes {
		items = items[:0]
		for _, e := range entries {
			if x.has(e) {
				items = append(items, x.item(e))
			}
		}
		s.sets[i].Add(items...)
	}
}

// remove deletes an entry from all indexes. It does nothing if e is nil.
func (s *Snapshot) remove(e *Entry) {
	for i, x := range indexes {
		if e != nil && x.has(e) {
			s.sets[i].Delete(x.item(e))
		}
	}
}

func (s *Snapshot) get(id string) *Entry { return s.sets[byID].Get(indexes[byID].item(&Entry{ID: id})) }

func (s *Snapshot) all(index int) iter.Seq[*Entry] { return s.sets[index].All() }

// ascend visits the entries of an index in order, starting at pivot, until visit returns false.
func (s *Snapshot) ascend(index int, pivot *Entry, visit func(*Entry) bool) {
	for it := range s.sets[index].From(indexes[index].item(pivot)) {
		if !visit(it.Value) {
			return
		}
	}
}

// find returns the entries that have the pivot's kind and compare equal to the pivot in an index.
func (s *Snapshot) find(index int, pivot *Entry) (found []*Entry) {
	s.ascend(index, pivot, func(e *Entry) bool {
		equal := indexes[index].compare(e, pivot) == 0
		if equal && e.Kind == pivot.Kind {
			found = append(found, e)
		}
		return equal
	})
	return found
}

// Damage returns the decoding error of a corrupt record, or nil if there is none. It considers only the
// record IDs for which relevant returns true. Corrupt records are missing from the snapshot.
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

// SessionsFrom is like Sessions, but starts at the position of the given session without reading newer ones.
// That session need not exist anymore. signedIn is in Unix nanoseconds.
func (s *Snapshot) SessionsFrom(signedIn int64, id string) iter.Seq[*Entry] {
	return func(yield func(*Entry) bool) {
		s.ascend(newestSessions, &Entry{ID: id, signedIn: instant(signedIn)}, yield)
	}
}

// SessionCount returns the number of stored sessions.
func (s *Snapshot) SessionCount() int { return s.sets[newestSessions].Len() }

// SessionsNamed is like Sessions, but yields only the sessions that match a session ID, subject, verified
// email address or device name.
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
	s.ascend(byID, &Entry{ID: prefix}, func(e *Entry) bool {
		if !strings.HasPrefix(e.ID, prefix) {
			return false
		}
		if e.Kind == Grants {
			found[e.ID] = e.details.grants
		}
		return true
	})
	return found
}
