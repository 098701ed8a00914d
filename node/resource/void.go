package resource

import (
	"slices"

	"github.com/iapmesh/iapmesh/policy"
)

// voidWarnings are about allow rules whose conditions have no effect.
func (c *Configuration) voidWarnings() []RuleWarning { return slipTexts(c.voidConditions(nil)) }

// voidConditions returns the findings for all routes. It takes from before, which may be nil, those that the
// change cannot have affected.
func (c *Configuration) voidConditions(before *Configuration) []policy.Slip {
	if c.slipCache == nil { // it was not compiled
		return nil
	}

	c.slipCache.voidOnce.Do(func() {
		if before == c || before != nil && (before.slipCache == nil || !c.differsOnlyInRoutes(before)) {
			before = nil
		}

		affected := c.affectedSince(before)
		var routes []string
		for _, r := range c.Routes {
			if affected(r) {
				routes = append(routes, r.Name)
			}
		}
		found := c.Policy.VoidConditions(routes)

		if before != nil {
			for _, s := range before.voidConditions(nil) {
				if r := c.Route(s.Owner.Route); r != nil && !affected(r) {
					found = append(found, s)
				}
			}
		}
		slices.SortStableFunc(found, byResource)
		c.slipCache.void = found
	})
	return c.slipCache.void
}

func (c *Configuration) differsOnlyInRoutes(other *Configuration) bool {
	for _, pair := range [][2]*Configuration{{c, other}, {other, c}} {
		for ref, d := range pair[0].docs {
			if ref.Kind != "Route" && pair[1].docs[ref].Hash != d.Hash {
				return false
			}
		}
	}
	return true
}
