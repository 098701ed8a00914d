package assertion

import (
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
)

// bareGroups removes the provider's name from a user's groups. The mesh's own groups, which are temporary
// groups and the groups of services, keep their prefix. A group that an application could then mistake for
// another group is omitted.
func bareGroups(provider string, groups []string) []string {
	if provider == identity.ServiceProvider {
		return groups
	}

	bare := make([]string, 0, len(groups))
	for _, group := range groups {
		name, fromProvider := strings.CutPrefix(group, provider+"/")
		if !fromProvider || resource.FitsHeader(name) && !looksLikeMeshGroup(name) {
			bare = append(bare, name)
		}
	}
	return bare
}

func looksLikeMeshGroup(name string) bool {
	prefix, _, nested := strings.Cut(name, "/")
	return nested && (strings.EqualFold(prefix, identity.TemporaryProvider) ||
		strings.EqualFold(prefix, identity.ServiceProvider))
}
