package policy

import (
	"iter"
	"slices"
	"strings"

	"github.com/cedar-policy/cedar-go/types"
	"golang.org/x/text/unicode/norm"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// Besides exact equality, a user's group can match a group in a policy in three ways. Some providers ignore
// letter case. Others send a list as a single value, such as "eng,contractors", which is indistinguishable
// from a name that contains a comma. Such a value is treated as one group, but a request must also be allowed
// when each of its parts is treated as a group.
//
// Finally, Unicode can encode an accented letter as one character, or as a letter and a combining accent. A
// provider may keep two such names apart, so the other form is treated like a part: it can deny a request,
// but never allows one. Names are not normalized when they arrive, so applications get the provider's form.

const (
	separators = `,;|"<>`       // list separators; not space, which many names contain
	padding    = " \u00a0'[]{}" // characters trimmed from each part
	tenantSize = 36             // length of the UUID in PROVIDER/TENANT/GROUP
)

// groupIndex matches a user's groups against the groups that policies name.
type groupIndex struct {
	exact   map[string]bool
	anyCase []string            // providers whose groups match in any letter case
	lower   map[string][]string // groups of the anyCase providers, by lowercase name
	byPart  map[string][]part   // list parts, keyed by the first element of the name

	decomposed map[string][]string // the groups that are not in Unicode's composed form (NFC), by that form
}

// part describes how a group that policies name would appear in a list-valued group.
type part struct {
	group string
	owner string // the list's prefix, PROVIDER/ or PROVIDER/TENANT/
	name  string // the name after the prefix, without padding
}

func newGroupIndex(named map[string]bool, anyCase []string) groupIndex {
	x := groupIndex{exact: named, anyCase: slices.Clone(anyCase), lower: map[string][]string{},
		byPart: map[string][]part{}, decomposed: map[string][]string{}}
	for _, group := range sortedKeys(named) {
		if x.ignoresCase(group) {
			key := strings.ToLower(group)
			x.lower[key] = append(x.lower[key], group)
		}

		x.addPart(group, group)
		if composed := norm.NFC.String(group); composed != group {
			x.decomposed[composed] = append(x.decomposed[composed], group)
			x.addPart(group, composed)
		}
	}
	return x
}

// addPart indexes one form of a group's name as a part of a list.
func (x *groupIndex) addPart(group, form string) {
	for _, owner := range groupPrefixes(form) {
		name := trimStart(strings.Trim(form[len(owner):], padding+separators))
		if first, _ := cutPart(name); owner != "" && first != "" {
			x.byPart[first] = append(x.byPart[first], part{group, owner, name})
		}
	}
}

// groupPrefixes returns the possible prefixes of a group's name: PROVIDER/, and also PROVIDER/TENANT/ if the
// group appears to have a tenant.
func groupPrefixes(group string) (out [2]string) {
	end := strings.IndexByte(group, '/') + 1
	out[0] = group[:end]
	if strings.IndexByte(group[end:], '/') == tenantSize {
		out[1] = group[:end+tenantSize+1]
	}
	return out
}

// isSeparator and isPadding are lookup tables, which are several times faster than strings.IndexAny and
// strings.Trim.
var isSeparator, isPadding = byteSet(separators), byteSet(padding) // read-only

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

// cutPart splits a list at its first separator. It returns the first element without padding, and the rest of
// the list.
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

// same yields the groups named in policies that are equal to a user's group, ignoring case if its provider
// does.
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

// appendOf appends the user's groups that policies name, including temporary groups.
func (x *groupIndex) appendOf(to []types.EntityUID, who *identity.Identity) []types.EntityUID {
	return x.appendSame(x.appendSame(to, who.Groups), who.Temporary)
}

// appendSame appends the groups named in policies that are equal to one of groups.
func (x *groupIndex) appendSame(to []types.EntityUID, groups []string) []types.EntityUID {
	for _, group := range groups {
		for named := range x.same(group) {
			to = append(to, uid(typeGroup, named))
		}
	}
	return to
}

// appendParts appends the other groups named in policies that a user's group may stand for: the same name in
// another Unicode form, and the parts of a list, in any form. It may append a group more than once.
func (x *groupIndex) appendParts(to []string, group string) []string {
	start := len(to)
	to = x.appendListed(to, group)

	composed := norm.NFC.String(group)
	to = append(to, x.decomposed[composed]...)
	if composed != group {
		to = x.appendListed(to, composed)
		for named := range x.same(composed) {
			to = append(to, named)
		}
	}

	others := slices.DeleteFunc(to[start:], func(named string) bool { return named == group })
	return to[:start+len(others)]
}

// appendListed appends the groups named in policies that occur as parts of a list-valued group. A name may
// itself contain separators, as LDAP names do.
func (x *groupIndex) appendListed(to []string, group string) []string {
	for _, owner := range groupPrefixes(group) {
		for list := group[len(owner):]; owner != "" && list != ""; {
			first, rest := cutPart(list)
			if len(owner)+len(first) == len(group) { // not a list
				break
			}
			for _, p := range x.byPart[first] {
				after, hasPrefix := strings.CutPrefix(trimStart(list), p.name)
				if more, _ := cutPart(after); hasPrefix && more == "" && p.owner == owner {
					to = append(to, p.group)
				}
			}
			list = rest
		}
	}
	return to
}

// parts returns the sorted groups that a route's policies name and that occur only as parts of a user's
// list-valued groups, or only in another Unicode form. It returns nil if group membership cannot cause a
// denial on the route.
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

// withParts returns a copy of r with parts added to the user's groups.
func withParts(r *Request, parts []string) *Request {
	out := *r
	out.Principal.Groups = slices.Concat(r.Principal.Groups, parts)
	return &out
}

// names reports whether any of the route's policies names the group.
func (rt *route) names(group string) bool {
	return slices.ContainsFunc(rt.groups, func(named map[string]bool) bool { return named[group] })
}

// refusesGroups reports whether group membership can make the rule deny a request, or prevent the rule from
// allowing it.
func (r *rule) refusesGroups() bool {
	return len(r.groupIDPs) > 0 && (r.forbid || r.blind == nil)
}

// Interacting returns the groups that a route's forbids or Cedar conditions name. All other groups are purely
// additive: a member of several gets exactly the union of their access.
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

// Names reports whether a user's group can affect a decision, because policies name the group or one of its
// parts, in any Unicode form.
func (s *Set) Names(group string) bool {
	if s == nil {
		return false
	}
	for range s.index.same(group) {
		return true
	}
	return len(s.index.appendParts(nil, group)) > 0
}

// Parts treats a user's group as a list, because some identity providers send several groups as one value,
// such as "eng,contractors". It returns the groups in that list that are named in a policy, and the
// names in policies that are the group in another Unicode form.
func (s *Set) Parts(group string) []string {
	if s == nil {
		return nil
	}
	parts := s.index.appendParts(nil, group)
	slices.Sort(parts)
	return slices.Compact(parts)
}

// InGroup reports whether groups contains named, using the same comparison as an allow rule.
func (s *Set) InGroup(groups []string, named string) bool {
	if s == nil || !s.index.ignoresCase(named) {
		return slices.Contains(groups, named)
	}
	return slices.ContainsFunc(groups, func(g string) bool { return strings.EqualFold(g, named) })
}
