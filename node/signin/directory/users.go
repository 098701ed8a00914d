package directory

import (
	"fmt"
	"iter"
	"slices"
	"strings"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Position is the sort key of a user in lists.
type Position struct{ Email, Subject string }

// Position returns the sort key of the entry's user.
func (e *Entry) Position() Position { return Position{e.Email, e.Subject} }

// Compare orders by e-mail address, then by subject.
func (p Position) Compare(other Position) int {
	if c := strings.Compare(p.Email, other.Email); c != 0 {
		return c
	}
	return strings.Compare(p.Subject, other.Subject)
}

// Users are the known users, as of their last sign-ins. A Users caches what it computes, serves one request,
// and is not safe for concurrent use.
type Users struct {
	snapshot *Snapshot
	valid    func(*Entry) bool

	all      []*Entry
	groups   map[string]Set
	selected map[string]Set
	origins  *Partition
	classes  []int32 // reused storage for the last partition
}

// Users returns the users whose entries are valid.
func (s *Snapshot) Users(valid func(*Entry) bool) *Users {
	return &Users{snapshot: s, valid: valid, selected: map[string]Set{}}
}

// UsersOf indexes a list of last sign-ins.
func UsersOf(all []*iapmeshv1.SignIn) *Users {
	entries := make([]*Entry, len(all))
	for i, last := range all {
		entries[i] = NewEntry(User, fmt.Sprintf("%010d", i), last)
	}

	s := newSnapshot()
	s.insert(entries)
	return s.Users(func(*Entry) bool { return true })
}

func (u *Users) onlyValid(found []*Entry) []*Entry {
	return slices.DeleteFunc(found, func(e *Entry) bool { return !u.valid(e) })
}

// Find returns the users whose subject or verified email address is name. Addresses are compared
// case-insensitively.
func (u *Users) Find(name string) []*Entry { return u.onlyValid(u.snapshot.ofUser(User, name)) }

// Claiming returns the users who claim an email address without having verified it, ordered by subject.
// Anyone can claim any address, so the result is for display only and must never be used in a decision.
func (u *Users) Claiming(address string) []*Entry {
	found := slices.DeleteFunc(u.snapshot.WithAddress(User, address), func(e *Entry) bool {
		return e.Email != "" || e.UnverifiedEmail() == ""
	})
	slices.SortFunc(found, indexes[usersByEmail].order)
	return u.onlyValid(found)
}

// Related returns the users with one of these subjects or email addresses, and all users who share an address
// with them. Unverified addresses count too.
func (u *Users) Related(names ...string) []*Entry {
	var found []*Entry
	for _, name := range names {
		found = append(found, u.snapshot.WithAddress(User, name)...)
		for _, e := range u.snapshot.WithSubject(User, name) {
			found = append(append(found, e), u.snapshot.WithAddress(User, e.Email)...)
		}
	}

	slices.SortFunc(found, indexes[usersByEmail].order)
	return u.onlyValid(slices.Compact(found))
}

// After yields the users that follow a position, without reading the others.
func (u *Users) After(p Position) iter.Seq[*Entry] {
	return func(yield func(*Entry) bool) {
		pivot := &Entry{Email: p.Email, Subject: p.Subject}
		u.snapshot.ascend(usersByEmail, pivot, func(e *Entry) bool {
			return e.Position() == p || !u.valid(e) || yield(e)
		})
	}
}

// All returns all users in the order of their positions. The caller must not modify the slice.
func (u *Users) All() []*Entry {
	if u.all == nil {
		room := make([]*Entry, 0, u.snapshot.sets[usersByEmail].Len())
		u.all = u.onlyValid(slices.AppendSeq(room, u.snapshot.all(usersByEmail)))
	}
	return u.all
}
