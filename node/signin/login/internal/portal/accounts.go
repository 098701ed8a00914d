package portal

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource/routetext"
	"github.com/iapmesh/iapmesh/node/signin/login/loginapi"
	"github.com/iapmesh/iapmesh/policy"
)

// A route can have thousands of accounts and servers. The user's rules treat most of them alike, so this file
// evaluates one login for each class of accounts and class of servers.

// serverClass holds servers that get the same decisions.
type serverClass struct {
	host  string   // the host to evaluate
	names []string // empty unless the route is a fleet
}

// rulesOf returns the rules of a TCP application that can apply to the user: now, after a step-up, and as a
// member of each group that they could request.
func (h *handler) rulesOf(a application) (rules []*policy.Slice) {
	first := h.requestOf(a)
	first.Path = a.at.URI
	requests := []policy.Request{first}
	for _, group := range h.askableAt(a) {
		requests = append(requests, asMember(first, group))
	}

	for _, r := range requests {
		add := func(who identity.Identity) bool {
			as := r
			as.Principal = who
			a.Route.Address(&as)
			rules = append(rules, h.View.Config.Policy.Slice(&as))
			return false // so that StepUps tries every step-up
		}
		add(r.Principal)
		h.View.Config.StepUps(a.Route, r.Principal, r.Now, add)
	}
	return rules
}

// logins returns the accounts that the user can use or request on the servers of a route with a gateway.
func (h *handler) logins(a application, servers []serverClass, rules []*policy.Slice) []loginapi.Access {
	r, groups := h.requestOf(a), h.askableAt(a)
	accountClasses := policy.AccountClasses(slices.Sorted(slices.Values(a.Accounts())), rules...)
	own, _ := a.OwnAccount(&r.Principal)
	if own != "" {
		accountClasses = slices.Insert(accountClasses, 0, []string{own})
	}

	var all []loginapi.Access
	for _, accounts := range accountClasses {
		allowed := map[loginapi.Condition][]string{}
		for _, class := range servers {
			r.Host, r.Operation.Account = class.host, accounts[0]
			for _, c := range h.conditions(a, r, groups) {
				allowed[c] = append(allowed[c], class.names...)
			}
		}
		for c, names := range allowed {
			all = addAccess(all, loginapi.Access{Condition: c, Accounts: accounts, Servers: sortServers(names)})
		}
	}

	slices.SortStableFunc(all, h.compareAccess)
	for i := range all {
		for _, account := range all[i].Accounts {
			all[i].Commands = append(all[i].Commands, routetext.Login(a.Route, a.hostOf(all[i].Servers), account))
		}
	}
	return all
}

// addAccess adds more to a list. It extends an entry that differs only in its accounts, if there is one.
func addAccess(all []loginapi.Access, more loginapi.Access) []loginapi.Access {
	for i, have := range all {
		if have.Condition == more.Condition && slices.Equal(have.Servers, more.Servers) {
			all[i].Accounts = slices.Concat(have.Accounts, more.Accounts)
			return all
		}
	}
	return append(all, more)
}

// hostOf returns the host for a command: the first of a fleet's servers, or the application's only host.
func (a application) hostOf(servers []string) string {
	if len(servers) == 0 {
		return a.at.Host
	}
	_, domain, _ := strings.Cut(a.at.Host, ".")
	return strings.ReplaceAll(servers[0], "*", serverPlaceholder) + "." + domain
}
