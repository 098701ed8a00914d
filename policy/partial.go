package policy

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// A session may know a user's membership in some groups but not in others (docs/decisions/0026).
// Identity.GroupsAmong then has the form DIGEST.FORMAT.CHECKED, where each part may be empty:
//
//   - DIGEST is the Set.GroupsDigest of the policies for which the groups were filtered.
//   - FORMAT contains "t" if the user's groups include a tenant, and "o" if they are object IDs. Membership
//     in a group that is written in another format is always unknown.
//   - CHECKED contains the hashes of the groups that were looked up. These groups stay known when the digest
//     changes.
//
// Older nodes write only a digest, and treat every other value as an expired session.
//
// Membership is unknown for a name that cannot be compared with the user's groups, such as an Entra ID
// display name. A new sign-in would not help, so a rule that fails closed on that name results in an ordinary
// denial. A session that holds all of its user's groups records their format only if policies already use
// such a name, because recording the format marks the groups as incomplete.

const (
	maxCheckedGroups = 64
	groupHashSize    = 10 // characters of base64url, or 60 bits
)

// groupTraits holds the values needed to compare a named group with Identity.GroupsAmong.
type groupTraits struct {
	hash     string
	misnamed []string // FORMAT values that the group's name does not match
}

func formatCode(f identity.GroupFormat) (code string) {
	if f.Tenant {
		code = "t"
	}
	if f.ObjectID {
		code += "o"
	}
	return code
}

func traitsOf(groups []string) map[string]groupTraits {
	formats := []identity.GroupFormat{{Tenant: true}, {ObjectID: true}, {Tenant: true, ObjectID: true}}

	all := make(map[string]groupTraits, len(groups))
	for _, group := range groups {
		traits := groupTraits{hash: digestOf([]string{group})[:groupHashSize]}
		for _, f := range formats {
			if f.Check(group) != nil {
				traits.misnamed = append(traits.misnamed, formatCode(f))
			}
		}
		all[group] = traits
	}
	return all
}

// GroupsAmong returns the Identity.GroupsAmong for groups that a provider has just reported. filtered means
// that only the groups which satisfy [Set.Names] were kept. tenant and objectID describe the groups' format.
func (s *Set) GroupsAmong(provider string, filtered, tenant, objectID bool) string {
	formatPart := "." + formatCode(identity.GroupFormat{Tenant: tenant, ObjectID: objectID}) + "."
	if !filtered {
		return formatPart
	}

	// Put restricting groups first, because an unknown group in an allow rule does not interrupt anyone's
	// access.
	var checked []string
	for _, restricting := range []bool{true, false} {
		for _, group := range s.Groups(provider) {
			if len(checked) < maxCheckedGroups && s.RestrictsGroup(group) == restricting {
				checked = append(checked, s.named[provider].traits()[group].hash)
			}
		}
	}
	return s.GroupsDigest(provider) + formatPart + strings.Join(checked, "")
}

// AssumeCurrentGroups returns a user as if the provider had just reported no further groups. It is for
// predicting the user's access after a renewal, and must not be used to admit a request.
func AssumeCurrentGroups(who identity.Identity) identity.Identity {
	if who.GroupsAmong != "" {
		_, format, _ := splitAmong(who.GroupsAmong)
		who.GroupsAmong = "." + format + "."
	}
	return who
}

func splitAmong(groupsAmong string) (digest, format, checked string) {
	digest, rest, _ := strings.Cut(groupsAmong, ".")
	format, checked, _ = strings.Cut(rest, ".")
	return digest, format, checked
}

// groupStatus indicates whether a session knows the user's membership in a group that policies name.
type groupStatus int

const (
	groupKnown    groupStatus = iota
	groupStale                // unknown until the identity provider is queried again
	groupMisnamed             // unknown until the policy is corrected
)

func (s *Set) statusOf(who *identity.Identity, group string) groupStatus {
	provider := who.Provider()
	named, ok := s.named[provider]
	if !ok || who.GroupsAmong == "" {
		return groupKnown
	}

	traits, ok := named.traits()[group]
	_, format, checked := splitAmong(who.GroupsAmong)
	switch {
	case !ok: // a group of another provider
		return groupKnown
	case slices.Contains(traits.misnamed, format):
		return groupMisnamed
	case !s.GroupsOutdated(provider, who.GroupsAmong):
		return groupKnown
	}

	for ; len(checked) >= groupHashSize; checked = checked[groupHashSize:] {
		if checked[:groupHashSize] == traits.hash {
			return groupKnown
		}
	}
	for _, own := range who.Groups {
		for same := range s.index.same(own) {
			if same == group {
				return groupKnown
			}
		}
	}
	return groupStale
}

// HasStaleGroup reports whether the identity provider must be queried again to learn whether the user is in
// any of the given groups.
func (s *Set) HasStaleGroup(who *identity.Identity, groups []string) bool {
	return slices.ContainsFunc(groups, func(group string) bool { return s.statusOf(who, group) == groupStale })
}

// HasStaleGroupAt is like [Set.HasStaleGroup], for all groups that a route's policies name.
func (s *Set) HasStaleGroupAt(who *identity.Identity, route string) bool {
	rt := s.routes[route]
	if rt == nil {
		return false
	}

	for _, groups := range rt.groups {
		for group := range groups {
			if s.statusOf(who, group) == groupStale {
				return true
			}
		}
	}
	return false
}

// blindTo reports whether a rule must fail closed because it depends on a group in which the user's
// membership is unknown. Groups of other providers are never unknown, because the user cannot be in them.
func (s *Set) blindTo(r *rule, who *identity.Identity) bool {
	if who.GroupsUnknown {
		return slices.Contains(r.groupIDPs, who.Provider())
	}

	return who.GroupsAmong != "" && r.restricts() &&
		slices.ContainsFunc(r.groups, func(group string) bool { return s.statusOf(who, group) != groupKnown })
}

// blindAt reports whether a user's groups are unknown, or a rule of the route depends on an unknown group.
func (s *Set) blindAt(rt *route, who *identity.Identity) bool {
	if who.GroupsUnknown || who.GroupsAmong == "" || !rt.refusesGroups {
		return who.GroupsUnknown
	}

	return slices.ContainsFunc(rt.buckets, func(b *bucket) bool {
		return slices.ContainsFunc(b.rules, func(r *rule) bool { return s.blindTo(r, who) })
	})
}

// restricts reports whether membership in one of the rule's groups can reduce a user's access.
func (r *rule) restricts() bool { return r.refusesGroups() && (r.forbid || !r.short) }
