package access

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// memberships returns a user's current temporary group memberships.
func (a *evaluator) memberships(who *identity.Identity) state.Memberships {
	if a.view == nil || a.invented {
		return nil
	}
	return a.view.Memberships(who, a.now)
}

// identity returns a user's current identity, including their temporary groups.
func (a *evaluator) identity(last *iapmeshv1.SignIn) identity.Identity {
	who := policy.AssumeCurrentGroups(signins.IdentityOf(last.Identity))
	if a.invented {
		return a.asMember(withDefaults(who))
	}
	who.Temporary = a.memberships(&who).Groups()
	return who
}

// asMember returns who without the temporary groups that they are not eligible to request.
func (a *evaluator) asMember(who identity.Identity) identity.Identity {
	who.Temporary, _ = target.Memberships(a.config, &who)
	return who
}

// voidMemberships returns a warning for each of a synthetic user's temporary groups that is inactive.
func (a *evaluator) voidMemberships(last *iapmeshv1.SignIn) []string {
	who := signins.IdentityOf(last.Identity).AsMember()
	return VoidMemberships(a.config, &who)
}

// VoidMemberships returns a sentence for each of a user's temporary groups that is inactive because the user
// is not among its requesters. It ignores groups that are not in the configuration.
func VoidMemberships(config *resource.Configuration, who *identity.Identity) (out []string) {
	_, void := target.Memberships(config, who)
	for _, group := range void {
		if g := temporaryGroup(config, group); g != nil {
			out = append(out, fmt.Sprintf("%s is inactive: the user is not in any of its requester groups (%s)", group,
				some(g.Requesters)))
		}
	}
	return out
}

// temporaryGroup returns the resource for the group temporary/NAME, or nil if there is none.
func temporaryGroup(config *resource.Configuration, group string) *resource.TemporaryGroup {
	if !config.IsTemporary(group) {
		return nil
	}
	return config.TemporaryGroups[strings.TrimPrefix(group, identity.TemporaryPrefix)]
}

// canBeIn reports whether a user of an identity provider can be in a group, before or after the change.
func (c *comparison) canBeIn(provider, group string) bool {
	for _, a := range c.both() {
		g := temporaryGroup(a.config, group)
		if !a.config.IsTemporary(group) || g != nil && requesterAt(g, provider) != "" {
			return true
		}
	}
	return false
}

// requesterAt returns the first requester group of g that belongs to provider, or "" if there is none.
func requesterAt(g *resource.TemporaryGroup, provider string) string {
	for _, group := range g.Requesters {
		if strings.HasPrefix(group, provider+"/") {
			return group
		}
	}
	return ""
}

// withRequesters makes a list that contains only temporary groups usable for a synthetic user. For each
// temporary group, it adds one group whose members may request it. All added groups belong to the same
// identity provider. Any other list is returned unchanged.
func withRequesters(config *resource.Configuration, groups []string) []string {
	first := temporaryGroup(config, groups[0])
	if first == nil || identity.ProviderOf(groups) != identity.TemporaryProvider {
		return groups
	}
	provider, out := identity.ProviderOf(first.Requesters), slices.Clone(groups)
	for _, group := range groups {
		if g := temporaryGroup(config, group); g != nil && requesterAt(g, provider) != "" {
			out = append(out, requesterAt(g, provider))
		}
	}
	return out
}

// withEnds adds the membership's expiry time to each term that grants access through a temporary group.
func withEnds(allow []policy.Term, held state.Memberships) []policy.Term {
	allow = slices.Clone(allow)
	for i, group := range held.Groups() {
		for j, t := range allow {
			if slices.Equal(t.Groups, []string{group}) {
				allow[j].When = append(slices.Clone(t.When), "until "+phrase.Time(state.Time(held[i].EndsAt)))
			}
		}
	}
	return allow
}

// requestable returns the temporary groups that the sender may request and that would allow request r.
func (a *evaluator) requestable(r policy.Request) []string {
	held := r.Principal.Temporary
	return slices.DeleteFunc(a.config.Askable(&r.Principal, r.Route), func(group string) bool {
		r.Principal.Temporary = append(slices.Clone(held), group)
		return slices.Contains(held, group) || !a.opens(r)
	})
}

// temporaryIn returns the user's temporary groups according to a decision record.
func temporaryIn(r *audit.Record) []string { return strings.Fields(r.Detail["temporary_groups"]) }

// maxLinked limits how many access requests are looked up for one decision.
const maxLinked = 5

// addMemberships adds facts about who approved the user's temporary group memberships. Only control nodes can
// write the underlying records.
func (x *explainer) addMemberships(ctx context.Context) {
	ids := strings.Fields(x.Record.Detail["access_requests"])
	for _, id := range ids[:min(len(ids), maxLinked)] {
		text := "request " + short(id)
		found, err := x.mesh.Search(ctx, &iapmeshv1.QueryRequest{RequestId: id, Kind: string(audit.KindAdmin)})
		if err != nil {
			found = new(Found)
		}

		var reason, approval string
		for _, r := range found.Records {
			switch {
			case r.RequestID != id || r.Detail["user"] != x.Record.Actor.Subject:
			case r.Detail["action"] == "access.request":
				reason = fmt.Sprintf("; reason %q", short(r.Detail["reason"]))
			// If a request needs two approvals, only the second approval's record has an "until" detail.
			case r.Detail["action"] == "access.approve" && r.Detail["until"] != "":
				by := whoIs(&r.Record)
				if first := r.Detail["first_approver"]; first != "" {
					by = first + " and " + by
				}
				approval = fmt.Sprintf(" for %s, approved by %s until %s", r.Detail["group"], by, r.Detail["until"])
			}
		}

		text += cmp.Or(approval, "; its approval was not found") + reason
		x.Facts = append(x.Facts, Fact{"Membership", text})
	}
}
