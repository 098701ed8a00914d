package control

import (
	"context"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/node/resource"
)

// hiddenGroups returns the groups of known users, for the review of a writer who may not see users. The
// review then refuses a misspelled group in a deny rule, as it does for owners. It returns nil if the request
// denies no group, or if the users cannot be read.
func (c *Controller) hiddenGroups(ctx context.Context, r request) []string {
	if len(r.known) > 0 || c.KnownUsers == nil || !deniesGroups(r.set) {
		return nil
	}

	users, err := c.KnownUsers(ctx)
	if err != nil {
		return nil
	}

	groups := map[string]bool{}
	for _, who := range users {
		for _, name := range who.Groups {
			groups[name] = true
		}
	}
	return slices.Sorted(maps.Keys(groups))
}

func deniesGroups(set map[resource.Ref]resource.Document) bool {
	for _, d := range set {
		r, isRoute := d.Spec.(*resource.Route)
		if !isRoute {
			continue
		}
		for _, rule := range r.Deny {
			if len(rule.Groups) > 0 {
				return true
			}
		}
	}
	return false
}
