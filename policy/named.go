package policy

import (
	"crypto/sha256"
	"encoding/base64"
	"slices"
	"strings"
	"sync"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/names"
)

// namedGroups holds the groups of one identity provider that policies name. A session may omit groups that
// match none of them. See [Set.Names].
type namedGroups struct {
	names  []string // sorted
	digest string

	restricting []string // sorted; see Set.RestrictsGroup

	traits func() map[string]groupTraits // by group name; computed lazily, because most meshes never need it
}

func nameGroups(groups map[string]bool) map[string]namedGroups {
	out := map[string]namedGroups{}
	for _, name := range sortedKeys(groups) {
		provider, _, _ := strings.Cut(name, "/")
		g := out[provider]
		g.names = append(g.names, name)
		out[provider] = g
	}
	for provider, g := range out {
		g.digest = digestOf(g.names)
		out[provider] = g
	}
	return out
}

// noteRestrictingGroups records in s.named which groups can restrict access.
func (s *Set) noteRestrictingGroups(restricting map[string]bool) {
	byProvider := nameGroups(restricting)
	for provider, g := range s.named {
		g.restricting = byProvider[provider].names
		g.traits = sync.OnceValue(func() map[string]groupTraits { return traitsOf(g.names) })
		s.named[provider] = g
	}
}

// RestrictsGroup reports whether membership in a group can reduce a user's access. That is the case if a deny
// or forbid names the group, or if a Cedar condition names it, because the condition could be negated.
func (s *Set) RestrictsGroup(group string) bool {
	provider, _, _ := strings.Cut(group, "/")
	_, found := slices.BinarySearch(s.named[provider].restricting, group)
	return found
}

// digestOf returns a short hash of a list of names. Names cannot contain newlines, so joining them is
// unambiguous.
func digestOf(names []string) string {
	sum := sha256.Sum256([]byte(strings.Join(names, "\n")))
	return base64.RawURLEncoding.EncodeToString(sum[:12])
}

// Service returns the identity of a service.
func (s *Set) Service(name string) (identity.Identity, error) {
	who, ok := s.services[name]
	if !ok {
		return who, fault.New(fault.Invalid, "there is no service %.60q%s", name, names.Suggest(name,
			sortedKeys(s.services)))
	}
	return who, nil
}

// Groups returns the sorted groups that policies name for an identity provider, or for services. The caller
// must not modify the result.
func (s *Set) Groups(provider string) []string {
	if s == nil {
		return nil
	}
	return s.named[provider].names
}

// Matched returns the subset of groups that the route's policies name.
func (s *Set) Matched(route string, groups []string) []string {
	rt := s.routes[route]
	if rt == nil {
		return nil
	}
	var out []string
	for _, group := range groups {
		for named := range s.index.same(group) {
			if rt.names(named) {
				out = append(out, group)
				break
			}
		}
	}
	return out
}

// GroupsDigest returns a hash of the result of Groups. It changes whenever policies name a different set of
// the provider's groups, and is never empty.
func (s *Set) GroupsDigest(provider string) string {
	if s == nil || s.named[provider].digest == "" {
		return digestOf(nil)
	}
	return s.named[provider].digest
}

// GroupsOutdated reports whether a user's groups were filtered for a different set of policies, so that
// some groups that the current policies name may be missing. groupsAmong is the user's GroupsAmong.
func (s *Set) GroupsOutdated(provider, groupsAmong string) bool {
	digest, _, _ := strings.Cut(groupsAmong, ".")
	return digest != "" && digest != s.GroupsDigest(provider)
}
