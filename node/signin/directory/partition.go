package directory

import (
	"slices"
	"strings"
	"unique"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Set is a set of users, represented by their distinct indexes in Users.All.
type Set []int32

// Groups returns the members of each group.
func (u *Users) Groups() map[string]Set {
	if u.groups != nil {
		return u.groups
	}

	members := map[unique.Handle[string]]*Set{}
	for i, e := range u.All() {
		for _, group := range e.details.groups {
			set := members[group]
			if set == nil {
				members[group] = &Set{int32(i)}
			} else if (*set)[len(*set)-1] != int32(i) {
				*set = append(*set, int32(i))
			}
		}
	}

	u.groups = make(map[string]Set, len(members))
	for group, set := range members {
		u.groups[group.Value()] = *set
	}
	return u.groups
}

// Select returns the users for which test returns true. The result is cached under key.
func (u *Users) Select(key string, test func(*Entry) bool) Set {
	return u.Cached(key, func() (set Set) {
		for i, e := range u.All() {
			if test(e) {
				set = append(set, int32(i))
			}
		}
		return set
	})
}

// Cached returns the set cached under key, calling compute on first use.
func (u *Users) Cached(key string, compute func() Set) Set {
	set, cached := u.selected[key]
	if !cached {
		set = compute()
		u.selected[key] = set
	}
	return set
}

// SetOf converts entries returned by Find or Related to a Set.
func (u *Users) SetOf(entries []*Entry) (set Set) {
	for _, e := range entries {
		if i, found := slices.BinarySearchFunc(u.All(), e, indexes[usersByEmail].order); found {
			set = append(set, int32(i))
		}
	}
	return set
}

// Partition divides all users into equivalence classes. Refining it by a set takes time proportional to the
// size of the set.
type Partition struct {
	class   []int32 // each user's class
	classes int32   // the number of classes, some of which may be empty
	movedTo []int32 // for each class, the class to which Split last moved some of its users
}

// Partition returns a new partition. Users share a class if they have the same identity provider and email
// domain, and agree on whether their address is verified, whether their groups are known, and the format of
// their groups. The result reuses the memory of the previous partition, which must no longer be used.
func (u *Users) Partition() *Partition {
	if u.origins == nil {
		classes, numbers := make([]int32, len(u.All())), map[unique.Handle[origin]]int32{}
		for i, e := range u.All() {
			key := e.details.origin
			class, seen := numbers[key]
			if !seen {
				class = int32(len(numbers))
				numbers[key] = class
			}
			classes[i] = class
		}
		u.origins = &Partition{class: classes, classes: int32(len(numbers))}
	}

	u.classes = append(u.classes[:0], u.origins.class...)
	return &Partition{class: u.classes, classes: u.origins.classes}
}

// origin holds the attributes that all users of a class share before a partition is refined.
type origin struct {
	provider, domain, unverifiedDomain string
	// groupsFormat determines whether a deny rule that names groups fails closed for the user.
	groupsFormat  string
	groupsUnknown bool
}

func originOf(who *iapmeshv1.UserIdentity) unique.Handle[origin] {
	provider, _, _ := strings.Cut(who.GetSubject(), "/")
	format := policy.AssumeCurrentGroups(identity.Identity{GroupsAmong: who.GetGroupsAmong()}).GroupsAmong
	return unique.Make(origin{provider, domainKey(who.GetEmail()), domainKey(who.GetUnverifiedEmail()),
		format, who.GetGroupsUnknown()})
}

// domainKey returns "@DOMAIN" for an ordinary email address. Policies may reject unusual addresses, so each
// of those gets its own key.
func domainKey(email string) string {
	at := strings.IndexByte(email, '@')
	if at > 0 && !strings.ContainsFunc(email[:at], func(r rune) bool { return r <= ' ' || r > '~' }) {
		return email[at:]
	}
	return "=" + email
}

// Split separates the members of a set from the other users of their classes.
func (p *Partition) Split(members Set) {
	firstNew := p.classes
	p.movedTo = append(p.movedTo, make([]int32, int(p.classes)-len(p.movedTo))...)

	for _, i := range members {
		to := &p.movedTo[p.class[i]]
		if *to < firstNew { // this call has not yet created a new class for the user's class
			*to = p.classes
			p.classes++
		}
		p.class[i] = *to
	}
}

// Isolate gives each member of a set a class of its own.
func (p *Partition) Isolate(members Set) {
	for _, i := range members {
		p.class[i] = p.classes
		p.classes++
	}
}

// PerClass memoizes f, a function of a user's index, so that it is called only for the first queried user of
// each class. The partition must not be refined afterwards.
func PerClass[T any](p *Partition, f func(user int) T) func(user int) *T {
	results := make([]*T, p.classes)
	return func(user int) *T {
		class := p.class[user]
		if results[class] == nil {
			results[class] = new(f(user))
		}
		return results[class]
	}
}
