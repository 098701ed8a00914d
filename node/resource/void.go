package resource

import (
	"context"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/policy"
)

// voidHazards finds the allow rules whose conditions provably have no effect.
func (c *Configuration) voidHazards() (found []Hazard) {
	for _, s := range c.voidConditions(context.Background(), nil) {
		if !s.Unproven {
			found = append(found, Hazard{Code: diag.FindingConditionVoid, Resource: refOf(s.Owner),
				Subject: strings.Join(s.Values, " "), Problem: s.Problem, Remedy: s.Remedy})
		}
	}
	return found
}

// voidWarnings returns warnings about allow rules whose conditions may have no effect.
func (c *Configuration) voidWarnings() []RuleWarning {
	return slipTexts(c.unprovenVoidConditions(context.Background(), nil))
}

// unprovenVoidConditions returns the results of voidConditions that are not hazards.
func (c *Configuration) unprovenVoidConditions(ctx context.Context, before *Configuration) []policy.Slip {
	isProven := func(s policy.Slip) bool { return !s.Unproven }
	return slices.DeleteFunc(slices.Clone(c.voidConditions(ctx, before)), isProven)
}

// voidConditions finds the ineffective conditions in all routes. It reuses the results of before, which may
// be nil, for routes that the change cannot have affected.
func (c *Configuration) voidConditions(ctx context.Context, before *Configuration) []policy.Slip {
	if c.slipCache == nil { // c was not compiled
		return nil
	}

	return c.slipCache.void.get(ctx, func() (found []policy.Slip) {
		if before == c || before != nil && (before.slipCache == nil || !c.differsOnlyInRoutes(before)) {
			before = nil
		}

		affected := c.affectedSince(before)
		for _, r := range c.Routes {
			if affected(r) && ctx.Err() == nil {
				search := func() []policy.Slip { return c.Policy.VoidConditions([]string{r.Name}) }
				found = append(found, c.slipCache.voidByRoute.get(r.Name, search)...)
			}
		}

		if before != nil {
			for _, s := range before.voidConditions(ctx, nil) {
				if r := c.Route(s.Owner.Route); r != nil && !affected(r) {
					found = append(found, s)
				}
			}
		}
		slices.SortStableFunc(found, byResource)
		return found
	})
}

// openPaths returns the findings of policy.Set.OpenPaths for a change. They are based on a guess at the
// author's intent, so they are left out of status and doctor, where a warning counts as a fault.
func (c *Configuration) openPaths(ctx context.Context, ch Change) []policy.Slip {
	if c.slipCache == nil || ch.Again {
		return nil
	}

	// Without a previous configuration, as in an offline check, no rule counts as changed.
	before, needsCheck := c.Policy, func(*Route) bool { return true }
	if ch.Before != nil {
		before = ch.Before.Policy
		if ch.Before.slipCache != nil && c.differsOnlyInRoutes(ch.Before) {
			affected := c.affectedSince(ch.Before)
			needsCheck = func(r *Route) bool { return affected(r) || ch.Before.hasOpenPaths(r.Name) }
		}
	}

	var found []policy.Slip
	for _, r := range c.Routes {
		if ctx.Err() == nil && needsCheck(r) {
			found = append(found, c.Policy.OpenPaths(r.Name, before, ch.Known)...)
		}
	}
	slices.SortStableFunc(found, byResource)
	return found
}

// hasOpenPaths reports whether openPaths can return a finding for a route even if nothing changes.
func (c *Configuration) hasOpenPaths(route string) bool {
	return c.slipCache.openRoutes.get(route, func() bool {
		return len(c.Policy.OpenPaths(route, c.Policy, nil)) > 0
	})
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
