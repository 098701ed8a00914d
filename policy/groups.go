package policy

import (
	"iter"
	"slices"
	"strings"

	"github.com/cedar-policy/cedar-go/types"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// A user's group can stand for a group that policies name in two more ways than by being equal to it. Some
// providers ignore letter case. And some send a list as one value, "eng,contractors", which nobody can tell
// from a name with a comma: such a value is one group, and a request must also be allowed if each of its
// parts is a group.

const (
	separators = `,;|"<>`       // between the parts of a list; a space is not, because many names have one
	padding    = " \u00a0'[]{}" // around them
	tenantSize = 36             // of the UUID in PROVIDER/TENANT/GROUP
)

// groupIndex finds the groups that policies name.
type groupIndex struct {
	exact   map[string]bool
	anyCase []string            // providers whose groups match in any letter case
	lower   map[string][]string // their groups, by the name in lower case
	byPart  map[string][]part   // by the first part of the name
}

// part is a group that policies name, as it stands in a list.
type part struct {
	group string
	owner string // what the list begins with: PROVIDER/ or PROVIDER/TENANT/
	name  string // the rest, without padding
}

func newGroupIndex(named map[string]bool, anyCase []string) groupIndex {
	x := groupIndex{exact: named, anyCase: slices.Clone(anyCase), lower: map[string][]string{},
		byPart: map[string][]part{}}
	for _, group := range sortedKeys(named) {
		if x.ignoresCase(group) {
			key := strings.ToLower(group)
			x.lower[key] = append(x.lower[key], group)
		}
		for _, owner := range owners(group) {
			name := trimStart(strings.Trim(group[len(owner):], padding+separators))
			if first, _ := cutPart(name); owner != "" && first != "" {
				x.byPart[first] = append(x.byPart[first], part{group, owner, name})
			}
		}
	}
	return x
}

// owners returns what stands before the name in a group: its provider and, if it may have one, its provider
// and tenant.
func owners(group string) (out [2]string) {
	end := strings.IndexByte(group, '/') + 1
	out[0] = group[:end]
	if strings.IndexByte(group[end:], '/') == tenantSize {
		out[1] = group[:end+tenantSize+1]
	}
	return out
}

// isSeparator and isPadding are tables, which are several times as fast as strings.IndexAny and strings.Trim.
var isSeparator, isPadding = byteSet(separators), byteSet(padding) // never written

func byteSet(all string) (set [256]bool) {
	for i := range len(all) {
		set[all[i]] = true
	}
	return set
}

// trimStart removes padding at the start of a list.
func trimStart(list string) string {
	for list != "" && isPadding[list[0]] {
		list = list[1:]
	}
	return list
}

// cutPart returns the first part of a list without padding, and what follows its separator.
func cutPart(list string) (first, rest string) {
	first = trimStart(list)
	for i := range len(first) {
		if isSeparator[first[i]] {
			first, rest = first[:i], first[i+1:]
			break
		}
	}
	for first != "" && isPadding[first[len(first)-1]] {
		first = first[:len(first)-1]
	}
	return first, rest
}

func (x *groupIndex) ignoresCase(group string) bool {
	provider, _, _ := strings.Cut(group, "/")
	return slices.Contains(x.anyCase, provider)
}

// same yields the named groups that a user's group is.
func (x *groupIndex) same(group string) iter.Seq[string] {
	return func(yield func(string) bool) {
		if len(x.lower) == 0 || !x.ignoresCase(group) {
			_ = x.exact[group] && yield(group)
			return
		}
		for _, named := range x.lower[strings.ToLower(group)] {
			if !yield(named) {
				return
			}
		}
	}
}

// appendOf appends the named groups that a user is in, temporary ones included.
func (x *groupIndex) appendOf(to []types.EntityUID, who *identity.Identity) []types.EntityUID {
	return x.appendSame(x.appendSame(to, who.Groups), who.Temporary)
}

// appendSame appends the named groups that are among these.
func (x *groupIndex) appendSame(to []types.EntityUID, groups []string) []types.EntityUID {
	for _, group := range groups {
		for named := range x.same(group) {
			to = append(to, uid(typeGroup, named))
		}
	}
	return to
}

// appendParts appends the named groups that are parts of a user's group. A name may have separators itself,
// as those of LDAP have.
func (x *groupIndex) appendParts(to []string, group string) []string {
	for _, owner := range owners(group) {
		for list := group[len(owner):]; owner != "" && list != ""; {
			first, rest := cutPart(list)
			if len(owner)+len(first) == len(group) { // an ordinary name
				break
			}
			for _, p := range x.byPart[first] {
				after, begins := strings.CutPrefix(trimStart(list), p.name)
				if more, _ := cutPart(after); begins && more == "" && p.owner == owner && p.group != group {
					to = append(to, p.group)
				}
			}
			list = rest
		}
	}
	return to
}

// parts returns the named groups that are only parts of a user's groups, sorted. There are none for a route
// at which no group can be the reason for a refusal.
func (x *groupIndex) parts(rt *route, groups []string) (out []string) {
	if !rt.refusesGroups {
		return nil
	}
	for _, group := range groups {
		out = x.appendParts(out, group)
	}
	if out == nil {
		return nil
	}
	slices.Sort(out)
	return slices.DeleteFunc(slices.Compact(out), func(named string) bool {
		return !rt.names(named) || slices.Contains(groups, named)
	})
}

// withParts returns the request of a user who is in these groups, too.
func withParts(r *Request, parts []string) *Request {
	out := *r
	out.Principal.Groups = slices.Concat(r.Principal.Groups, parts)
	return &out
}

// names reports whether a policy of the route names the group.
func (rt *route) names(group string) bool {
	return slices.ContainsFunc(rt.groups, func(named map[string]bool) bool { return named[group] })
}

// refusesGroups reports whether being in a group can make the rule refuse a request, or keep it from allowing
// one.
func (r *rule) refusesGroups() bool {
	return len(r.asks) > 0 && (r.forbid || r.blind == nil)
}

// Interacting returns the groups that a forbid of a route names, or a condition in Cedar. Somebody in several
// other groups may do just what a member of one of them may.
func (s *Set) Interacting(route string) (groups []string) {
	if rt := s.routes[route]; rt != nil && rt.refusesGroups {
		for _, r := range rt.rules() {
			if r.refusesGroups() {
				groups = append(groups, r.groups...)
			}
		}
	}
	return groups
}

// Names reports whether a user's group can change a decision: policies name it, or a part of it.
func (s *Set) Names(group string) bool {
	if s == nil {
		return false
	}
	for range s.index.same(group) {
		return true
	}
	return len(s.index.appendParts(nil, group)) > 0
}

// Parts returns the groups that policies name and that are parts of a user's group, if it is a list.
func (s *Set) Parts(group string) []string {
	if s == nil {
		return nil
	}
	return s.index.appendParts(nil, group)
}

// InGroup reports whether one of a user's groups is the named one, as an allow rule decides it.
func (s *Set) InGroup(groups []string, named string) bool {
	if s == nil || !s.index.ignoresCase(named) {
		return slices.Contains(groups, named)
	}
	return slices.ContainsFunc(groups, func(g string) bool { return strings.EqualFold(g, named) })
}
