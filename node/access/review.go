package access

import (
	"fmt"
	"slices"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// An access review covers all known users of a route. It first partitions them into classes that the route
// cannot distinguish, and then evaluates one user of each class.

// outcome is the result of a review for one class of users.
type outcome struct {
	access policy.Access
	offers offers
}

func (o *outcome) allowed() bool { return len(o.access.Allow) > 0 }

// ofRoute lists the users who can access a route, and those who can request access to it.
func (a *evaluator) ofRoute(
	out *iapmeshv1.ListAccessResponse, users *directory.Users, route *resource.Route, p *page,
) {
	all, temporary, classes := users.All(), a.temporaryGroups(route), users.Partition()
	a.refine(classes, users, route)
	a.refineByView(classes, users, len(temporary) > 0)

	outcomeOf := directory.PerClass(classes, func(user int) outcome {
		r := a.request(route, all[user].SignIn())
		return outcome{a.answer(route, r), a.offers(route, *r)}
	})

	out.Counted, out.Terms = uint64(len(all)), terms(a.config.Policy.Terms(route.Name))
	start := p.start(all)
	for i, e := range all {
		o := outcomeOf(i)
		if !o.allowed() {
			continue
		}
		out.Allowed++
		if i < start || p.more {
			continue
		}
		if last := p.accept(&p.cursors.Users, len(out.Users), e); last != nil {
			out.Users = append(out.Users, a.user(last))
			out.Access = append(out.Access, a.row(route, last, o.access))
		}
	}

	if len(temporary) > 0 {
		out.OnRequest = onRequest(all, outcomeOf, p)
		out.OnRequest.Groups = temporary
	}
}

// refine splits the classes of users in p until all users in a class get the same results for a route from
// the request, sameAccess and offers methods. It does not split by blocks or temporary groups, which
// refineByView handles.
func (a *evaluator) refine(p *directory.Partition, users *directory.Users, route *resource.Route) {
	audience, temporary := a.config.Policy.Audience(route.Name), a.temporaryGroups(route)
	if audience.Opaque || route.HasPersonalAccounts() && a.config.Policy.ReadsRealNames(route.Name) {
		p.Isolate(users.Select("everybody", func(*directory.Entry) bool { return true }))
		return
	}

	for group, members := range users.Groups() {
		if a.groupMatters(route, temporary, group) {
			p.Split(members)
		}
	}

	p.Isolate(users.SetOf(users.Related(audience.Names...)))
	for pattern, matches := range audience.Patterns {
		p.Split(users.Select("address like "+pattern, func(e *directory.Entry) bool { return matches(e.Email) }))
		p.Split(users.Select("unverified address like "+pattern, func(e *directory.Entry) bool {
			return matches(e.UnverifiedEmail())
		}))
	}

	if route.SendsUsername() {
		provider := a.config.Providers[route.IdentityProviders[0]]
		key := fmt.Sprintf("no username of %s by %+v", provider.Name, provider.Username)
		p.Split(users.Select(key, func(e *directory.Entry) bool {
			return a.config.LacksUsername(route, &identity.Identity{Subject: e.Subject, Email: e.Email,
				UnverifiedEmail: e.UnverifiedEmail(), Claims: e.Claims()}) != ""
		}))
	}

	if route.HasPersonalAccounts() {
		// Key the selection by the route's pointer, because a preview compares two routes with the same name.
		p.Split(users.Select(fmt.Sprintf("own account at %p", route), func(e *directory.Entry) bool {
			own, _ := route.OwnAccount(&identity.Identity{Subject: e.Subject, Email: e.Email, Claims: e.Claims()})
			return own != ""
		}))
	}
}

// refineByView splits off the blocked users and, if temporary is true, isolates each user who may be in a
// temporary group.
func (a *evaluator) refineByView(p *directory.Partition, users *directory.Users, temporary bool) {
	p.Split(users.Cached("blocked", func() directory.Set { return a.blockedUsers(users) }))
	if temporary {
		p.Isolate(a.requesters(users))
	}
}

// groupMatters reports whether a route's policies name a group or a part of it, or whether the group's
// members may request one of the route's temporary groups.
func (a *evaluator) groupMatters(
	route *resource.Route, temporary []*iapmeshv1.AccessGroup, group string,
) bool {
	set, only := a.config.Policy, []string{group}
	if len(set.Matched(route.Name, only)) > 0 || len(set.Matched(route.Name, set.Parts(group))) > 0 {
		return true
	}

	return slices.ContainsFunc(temporary, func(g *iapmeshv1.AccessGroup) bool {
		return slices.ContainsFunc(g.Requesters, func(named string) bool { return set.InGroup(only, named) })
	})
}

// blockedUsers returns the set of blocked users. It looks up the accounts and addresses named by blocks
// instead of testing every user.
func (a *evaluator) blockedUsers(users *directory.Users) directory.Set {
	var names []string
	for subject, r := range a.view.Keyring.Revocations[keyring.RevokeSubject] {
		if !r.Block {
			continue
		}
		names = append(names, subject)
		for _, address := range r.Addresses.List() {
			names = append(names, address.Email)
		}
	}

	return users.SetOf(slices.DeleteFunc(users.Related(names...),
		func(e *directory.Entry) bool { return !a.blocked(e.Subject, e.Email) }))
}

// requesters returns the users who have a stored access request, and so may be in a temporary group.
func (a *evaluator) requesters(users *directory.Users) directory.Set {
	subjects := map[string]bool{}
	for _, r := range a.view.AccessRequests() {
		subjects[r.Requester.GetSubject()] = true
	}
	return users.Select("requesters", func(e *directory.Entry) bool { return subjects[e.Subject] })
}
