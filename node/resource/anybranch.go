package resource

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/token/claimrule"
)

// Jobs describes the CI jobs that match the rule.
func (t *PlatformToken) Jobs() claimrule.Jobs { return claimrule.JobsOf(t.Issuer, t.Claims) }

// isWithin reports whether every token that matches the rule also matches the other rule.
func (t *PlatformToken) isWithin(other *PlatformToken) bool {
	for claim, accepted := range other.Claims {
		exceeds := func(value string) bool { return !claimrule.Fits(value, accepted) }
		if len(t.Claims[claim]) == 0 || slices.ContainsFunc(t.Claims[claim], exceeds) {
			return false
		}
	}
	return strings.TrimSuffix(t.Issuer, "/") == strings.TrimSuffix(other.Issuer, "/")
}

// writingRoles are the roles with which a Service can change the mesh.
type writingRoles struct {
	owner, operator bool
	zones           []string // sorted
}

func (c *Configuration) writingRolesOf(s *Service) (roles writingRoles) {
	if c.Settings == nil || !c.Settings.Console.CommandLine {
		return writingRoles{} // no Service can sign in
	}

	roles.owner = s.isIn(c.Settings.Console.Owners)
	roles.operator = s.isIn(c.Settings.Console.Operators)
	for name, editors := range c.DelegatedZones {
		if s.isIn(editors.Groups) {
			roles.zones = append(roles.zones, name)
		}
	}

	slices.Sort(roles.zones)
	return roles
}

// isIn reports whether a role's entries name one of the Service's groups.
func (s *Service) isIn(entries []string) bool {
	return slices.ContainsFunc(s.Groups, func(group string) bool {
		return slices.Contains(entries, identity.ServiceProvider+"/"+group)
	})
}

// HasWritingRole reports whether a Service can sign in as an owner, an operator or a zone's editor.
func (c *Configuration) HasWritingRole(s *Service) bool {
	return !writingRoles{}.includes(c.writingRolesOf(s))
}

func (r writingRoles) includes(other writingRoles) bool {
	return r.owner || !other.owner && (r.operator || !other.operator) &&
		!slices.ContainsFunc(other.zones, func(zone string) bool { return !slices.Contains(r.zones, zone) })
}

func (r writingRoles) String() string {
	var parts []string
	switch {
	case r.owner:
		return "an owner of the mesh"
	case r.operator:
		parts = append(parts, "an operator of the mesh")
	}

	if len(r.zones) > 0 {
		parts = append(parts, "an editor of "+phrase.Noun(len(r.zones), "zone")+" "+phrase.Some(r.zones, 3))
	}
	return strings.Join(parts, " and ")
}

// anyBranchWriters finds the token rules that give a writing role to the job of any branch or pull request.
// Package adminsession enforces the closed rules.
func (c *Configuration) anyBranchWriters() (hazards []Hazard) {
	for _, name := range slices.Sorted(maps.Keys(c.Services)) {
		s := c.Services[name]
		for i := range s.Tokens {
			t := &s.Tokens[i]
			jobs := t.Jobs()
			if jobs.Scope == claimrule.Pinned || c.whyNotForAdmins(*t) != "" || !c.HasWritingRole(s) {
				continue
			}

			roles := c.writingRolesOf(s)
			h := Hazard{
				Code:     diag.FindingAnyBranch,
				Resource: s.Ref(),
				Subject:  fmt.Sprintf("%q %q %t %t %q", t.Issuer, t.Claims, roles.owner, roles.operator, roles.zones),
				Problem: fmt.Sprintf("tokens[%d] makes anyone who can push a branch or open a pull request %s",
					i, roles),
				Remedy: "limit the rule to a protected branch, with claims such as {" + jobs.Pin + "}, and give " +
					"pull requests a second Service with the viewer role",
				Closed:  jobs.Scope == claimrule.AnyBranch,
				Narrows: func(before *Configuration) bool { return before.hadWiderRule(name, t, roles) },
			}
			if !h.Closed {
				h.Problem += ", unless the CI platform protects the refs or the environment that it names"
			}
			hazards = append(hazards, h)
		}
	}
	return hazards
}

// hadWiderRule reports whether a Service in c already gives the roles to every job that matches t. Removing a
// repository from a stored rule, or demoting its Service, must not be refused.
func (c *Configuration) hadWiderRule(service string, t *PlatformToken, roles writingRoles) bool {
	s := c.Services[service]
	if s == nil || !c.writingRolesOf(s).includes(roles) {
		return false
	}

	// A closed rule gave no role, so adding an environment to it would let jobs in.
	accepted := c.Accepts(s.Ref(), diag.FindingAnyBranch)
	return slices.ContainsFunc(c.AdminTokens(s), func(old PlatformToken) bool {
		return t.isWithin(&old) && (accepted || old.Jobs().Scope <= t.Jobs().Scope)
	})
}
