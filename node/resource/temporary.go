package resource

import (
	"errors"
	"maps"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/names"
)

// TemporaryGroup is a group that a user joins for a limited time, after their request has been approved.
// Policies refer to it as temporary/NAME.
type TemporaryGroup struct {
	Kind        string `json:"kind" yaml:"kind"`
	Name        string `json:"name" yaml:"name"`
	Description string `json:"description,omitempty" yaml:"description"` // shown to users
	// Identity provider groups that may request.
	Requesters []string `json:"requesters" yaml:"requesters"`
	// Identity provider groups that may approve.
	Approvers []string `json:"approvers,omitempty" yaml:"approvers"`
	// SelfApproval approves every request immediately.
	SelfApproval bool     `json:"self_approval,omitempty" yaml:"self_approval"`
	Max          Duration `json:"max" yaml:"max"` // maximum duration of one membership
	Webhook      Webhook  `json:"webhook,omitzero" yaml:"webhook"`
	// ApproverMFA is the maximum age of an approver's MFA. If zero, MFA is not required.
	ApproverMFA Duration `json:"approver_mfa,omitzero" yaml:"approver_mfa"`
	// Approvals is the number of different people who must approve a request: 1 or 2. Zero means 1.
	Approvals int `json:"approvals,omitempty" yaml:"approvals"`
}

// Webhook specifies where notifications of new requests are sent.
type Webhook struct {
	Secret string `json:"secret" yaml:"secret"`           // name of the secret that holds the URL
	Format string `json:"format,omitempty" yaml:"format"` // WebhookTeams, or Slack's format by default
}

// WebhookTeams is the format of Microsoft Teams Workflows.
const WebhookTeams = "teams"

// Limits of a TemporaryGroup.
const (
	MaxMembership   = 7 * 24 * time.Hour
	maxGroupsOfRole = 50 // applies to requesters and approvers separately
	maxApprovals    = 2

	minApproverMFA = time.Minute // an approver needs time to read the request, and clocks differ
	maxApproverMFA = 24 * time.Hour
)

// Ref returns the group's kind and name.
func (g *TemporaryGroup) Ref() Ref { return Ref{"TemporaryGroup", g.Name} }

func (g *TemporaryGroup) setSource(string, int) {}

// groupLists returns the fields that list groups, keyed by field name.
func (g *TemporaryGroup) groupLists() map[string][]string {
	return map[string][]string{"requesters": g.Requesters, "approvers": g.Approvers}
}

func (g *TemporaryGroup) validate() error {
	var p problems
	lists := g.groupLists()
	for _, field := range slices.Sorted(maps.Keys(lists)) {
		if len(lists[field]) > maxGroupsOfRole {
			p.at(field, ": too many groups (%d; the limit is %d)", len(lists[field]), maxGroupsOfRole)
		}
		for _, group := range lists[field] {
			switch provider, name, _ := strings.Cut(group, "/"); {
			case provider == "" || name == "" || strings.ContainsFunc(group, unicode.IsControl):
				p.at(field, ": group %.80q: must have the form PROVIDER/GROUP", group)
			case provider == identity.TemporaryProvider:
				p.at(field, ": %v", notPermanent(group))
			case provider == identity.ServiceProvider:
				p.at(field, ": group %.80q: only users can request and approve access, not services", group)
			}
		}
	}

	if len(g.Requesters) == 0 {
		p.at("requesters", ": list at least one group whose users may request access")
	}
	if len(g.Approvers) == 0 && !g.SelfApproval {
		p.at("approvers", ": list at least one group whose users may approve requests")
	}
	if limit := time.Duration(g.Max); limit < time.Second || limit > MaxMembership {
		p.at("max", ": is required, and must be between 1s and 7d")
	}

	switch age := time.Duration(g.ApproverMFA); {
	case age == 0:
	case g.SelfApproval:
		p.at("approver_mfa", ": has no effect with self_approval, which needs no approver: remove it, and add mfa "+
			"to the rules that name the group")
	case age < minApproverMFA || age > maxApproverMFA:
		p.at("approver_mfa", ": must be between 1m and 24h")
	}

	switch {
	case g.Approvals < 0 || g.Approvals > maxApprovals:
		p.at("approvals", ": must be 1 or 2")
	case g.Approvals != 0 && g.SelfApproval:
		p.at("approvals", ": has no effect with self_approval, which needs no approver: remove one of them")
	}

	if g.Webhook != (Webhook{}) {
		p = append(p, validName("webhook.secret", g.Webhook.Secret))
		p.oneOf("webhook.format", g.Webhook.Format, "slack", WebhookTeams)
	} else if g.SelfApproval {
		p.at("webhook", ": is required with self_approval, so that someone is notified of each use")
	}
	return errors.Join(validHead(g.Ref(), g.Kind), oneLine("description", g.Description), errors.Join(p...))
}

// notPermanent returns the error for a temporary group that is used in a field that can grant access to
// others.
func notPermanent(group string) error {
	return fault.New(fault.Invalid, "%.80q is a temporary group, so its members could extend their own "+
		"access: use a group from an identity provider", group)
}

// checkTemporary validates the references in temporary groups. It never fails for a configuration without
// temporary groups.
func (c *Configuration) checkTemporary() (errs []error) {
	for _, name := range slices.Sorted(maps.Keys(c.TemporaryGroups)) {
		g := c.TemporaryGroups[name]
		if c.Providers[identity.TemporaryProvider] != nil {
			errs = append(errs, fault.New(fault.Invalid, "%s: IdentityProvider/%s could put users into this group: "+
				"rename that provider first", g.Ref(), identity.TemporaryProvider))
		}
		for _, group := range slices.Concat(g.Requesters, g.Approvers) {
			if provider, _, _ := strings.Cut(group, "/"); c.Providers[provider] == nil {
				errs = append(errs, g.Ref().errorf(fault.NotFound, "group %.80q: %w", group,
					noSuch("IdentityProvider", provider, c.Providers)))
			}
		}
	}
	return errs
}

// IsTemporary reports whether group has the form temporary/NAME. It returns false if an identity provider is
// named temporary, which older releases allow.
func (c *Configuration) IsTemporary(group string) bool {
	return strings.HasPrefix(group, identity.TemporaryPrefix) && c.Providers[identity.TemporaryProvider] == nil
}

// CheckTemporary returns NotFound unless a TemporaryGroup exists for group, which has the form
// temporary/NAME.
func (c *Configuration) CheckTemporary(group string) error {
	if name := strings.TrimPrefix(group, identity.TemporaryPrefix); c.TemporaryGroups[name] == nil {
		return fault.New(fault.NotFound, "there is no TemporaryGroup %.80q%s", name,
			names.Suggest(name, slices.Sorted(maps.Keys(c.TemporaryGroups))))
	}
	return nil
}

// MayAsk reports whether a user is among the requesters of the named temporary group.
func (c *Configuration) MayAsk(who *identity.Identity, name string) bool {
	g := c.TemporaryGroups[name]
	return g != nil && c.inAny(who, g.Requesters)
}

// MayApprove reports whether a user is among the approvers of the named temporary group.
func (c *Configuration) MayApprove(who *identity.Identity, name string) bool {
	g := c.TemporaryGroups[name]
	return g != nil && c.inAny(who, g.Approvers)
}

// NeedsTwo reports whether two people must approve a request.
func (g *TemporaryGroup) NeedsTwo() bool { return g.Approvals > 1 }

// NeedsFactor reports whether an approver must complete MFA before approving a request.
func (g *TemporaryGroup) NeedsFactor(approver *identity.Identity, now time.Time) bool {
	if g.ApproverMFA == 0 {
		return false
	}
	// The provider's clock may be ahead. If AuthTime is unknown, the age is centuries.
	age := now.Sub(approver.AuthTime).Abs()
	return !approver.HasMFA() || age > time.Duration(g.ApproverMFA)
}

func (c *Configuration) inAny(who *identity.Identity, groups []string) bool {
	return slices.ContainsFunc(groups, func(named string) bool { return c.Policy.InGroup(who.Groups, named) })
}

// Askable returns the temporary groups that a route's policies mention and that the user may request. The
// result is sorted, and each name has the form temporary/NAME.
func (c *Configuration) Askable(who *identity.Identity, route string) (groups []string) {
	for name := range c.TemporaryGroups {
		if c.MayAsk(who, name) {
			groups = append(groups, identity.TemporaryPrefix+name)
		}
	}
	slices.Sort(groups)
	return c.Policy.Matched(route, groups)
}

// RoutesOf returns the routes whose policies mention the named temporary group.
func (c *Configuration) RoutesOf(name string) (routes []*Route) {
	group := []string{identity.TemporaryPrefix + name}
	for _, r := range c.Routes {
		if len(c.Policy.Matched(r.Name, group)) > 0 {
			routes = append(routes, r)
		}
	}
	return routes
}

// Asserted returns the subset of a user's groups that is sent to a route's application.
func (c *Configuration) Asserted(route *Route, groups []string) []string {
	switch route.Assertion.Groups {
	case "all":
		return groups
	case "none":
		return nil
	}
	return c.Policy.Matched(route.Name, groups)
}
