package access

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// reviewee is a person or service in a Report.
type reviewee struct {
	Grantee
	identity      identity.Identity
	dormant       bool // has not signed in for 30 days, so the mesh does not know their groups
	groupsUnknown bool
	note          string
	uses          map[string][]*iapmeshv1.LastOpened // by route
	memberships   []*iapmeshv1.AccessRequest         // in force; newest first
}

// as returns the identity with which to evaluate a route. A person who is known only by email address is
// assumed to sign in with the route's first identity provider.
func (p *reviewee) as(route *resource.Route) *identity.Identity {
	if p.Subject != "" || len(route.IdentityProviders) == 0 {
		return &p.identity
	}
	return &identity.Identity{Subject: route.IdentityProviders[0] + "/?", Email: p.identity.Email}
}

// membershipGrant returns the grant of a rule that applies through the given groups. If all of these are
// temporary, it names the approvers of the membership instead of the rule's author.
func (p *reviewee) membershipGrant(rule *Grant, groups []string) *Grant {
	isStanding := func(group string) bool { return !slices.Contains(p.identity.Temporary, group) }
	for _, m := range p.memberships {
		if !slices.Contains(groups, identity.TemporaryPrefix+m.Group) || slices.ContainsFunc(groups, isStanding) {
			continue
		}

		name := func(who *iapmeshv1.AccessPerson) string { return cmp.Or(who.GetEmail(), who.GetSubject()) }
		g := *rule
		g.GrantedBy, g.GrantedAt, g.GrantedIn = name(m.Approver), state.Time(m.AnsweredAt), "request "+m.Id
		g.Why += ", until " + phrase.Time(state.Time(m.EndsAt))
		if m.SelfApproved {
			g.GrantedBy = name(m.Requester) + " (self-approved)"
		} else if m.FirstApproval != nil {
			g.GrantedBy = name(m.FirstApproval.Approver) + " and " + g.GrantedBy
		}
		return &g
	}
	return rule
}

// reviewees returns the people and then the services of a review, each sorted by name. It omits those who are
// blocked.
func (m *Mesh) reviewees(
	ctx context.Context, config *resource.Configuration, use *useLog,
) ([]*reviewee, error) {
	all, err := m.signedInReviewees(ctx)
	if err != nil {
		return nil, err
	}
	all = append(all, dormantReviewees(config, all, use)...)

	for name := range config.Services {
		who, err := config.Policy.Service(name)
		if err != nil {
			return nil, err
		}
		all = append(all, &reviewee{Kind: KindService, Name: who.Subject, Subject: who.Subject, identity: who})
	}

	revoked, err := iapmeshv1.NewRevocationServiceClient(m.API).ListRevocations(ctx,
		new(iapmeshv1.ListRevocationsRequest))
	if err != nil {
		return nil, fmt.Errorf("list blocked users: %w", fault.FromStatus(err))
	}
	blocks := map[string]*keyring.Revocation{}
	for _, listed := range revoked.Revocations {
		if r := state.RevocationOf(listed.Revocation, revision.Revision{}); r.Kind == keyring.RevokeSubject {
			blocks[r.Value] = r
		}
	}
	ring := keyring.NewSnapshot(revision.Revision{}, keyring.Contents{
		Revocations: map[keyring.RevocationKind]map[string]*keyring.Revocation{keyring.RevokeSubject: blocks}})
	all = slices.DeleteFunc(all, func(p *reviewee) bool { return ring.BlockOf(&p.identity) != nil })

	use.assignTo(all)
	slices.SortFunc(all, func(x, y *reviewee) int {
		return cmp.Or(cmp.Compare(x.Kind, y.Kind), cmp.Compare(x.Name, y.Name), cmp.Compare(x.Subject, y.Subject))
	})
	return all, nil
}

// signedInReviewees returns the people who signed in within the last 30 days.
func (m *Mesh) signedInReviewees(ctx context.Context) (all []*reviewee, err error) {
	users, err := m.users(ctx, "")
	if err != nil {
		return nil, fmt.Errorf("list users: %w", err)
	}
	requests, err := iapmeshv1.NewMembershipServiceClient(m.API).ListMemberships(ctx,
		new(iapmeshv1.ListMembershipsRequest))
	if err != nil {
		return nil, fmt.Errorf("list memberships: %w", fault.FromStatus(err))
	}

	held := map[string][]*iapmeshv1.AccessRequest{}
	for _, r := range requests.Requests {
		if r.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_APPROVED &&
			state.Time(r.EndsAt).After(state.Time(requests.At)) && requests.Inactive[r.Id] == "" {
			held[r.Requester.GetSubject()] = append(held[r.Requester.GetSubject()], r)
		}
	}

	for _, u := range users {
		p := &reviewee{Kind: KindPerson, Name: UserName(u), Subject: u.Subject, identity: identityOf(u),
			SignedInAt: state.Time(u.SignedInAt), memberships: held[u.Subject],
			groupsUnknown: u.GroupsUnknown || u.GroupsIncomplete}
		if u.ProviderEndedAt != nil {
			p.note = "the identity provider ended their sign-in, so the account may be disabled"
		}
		all = append(all, p)
	}
	return all, nil
}

// dormantReviewees returns the people who are not among the known ones, but who used a route in the period or
// whom a rule names.
func dormantReviewees(config *resource.Configuration, known []*reviewee, use *useLog) (all []*reviewee) {
	named := map[string]bool{} // subjects, and email addresses in lowercase
	for _, route := range config.Routes {
		for _, who := range config.Policy.Named(route.Name) {
			named[who.Subject] = true
		}
		for _, name := range config.Policy.Audience(route.Name).Names {
			if !named[name] && strings.Contains(name, "@") {
				name = strings.ToLower(name)
			}
			named[name] = true
		}
	}
	delete(named, "")

	listed := map[string]bool{}
	for _, p := range known {
		listed[p.Subject], listed[strings.ToLower(p.identity.Email)] = true, true
	}
	add := func(subject, email string) {
		if listed[cmp.Or(subject, email)] || isService(subject) {
			return
		}
		listed[subject], listed[strings.ToLower(email)] = true, true
		all = append(all, &reviewee{Kind: KindPerson, Name: cmp.Or(email, subject), Subject: subject,
			identity: identity.Identity{Subject: subject, Email: email}, dormant: true,
			note: "dormant: no sign-in in the last 30 days, so their groups are unknown"})
	}

	for subject, last := range use.newest {
		if !state.Time(last.At).Before(use.since) || named[subject] || named[strings.ToLower(last.Email)] {
			add(subject, last.Email)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(named)) {
		if provider, _, ok := strings.Cut(name, "/"); ok && config.Providers[provider] != nil {
			add(name, "")
		} else if strings.Contains(name, "@") {
			add("", name)
		}
	}
	return all
}
