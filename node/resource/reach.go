package resource

import (
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/policy"
)

// reach describes which requests the named route can receive. A test checks it against what a proxy's parser
// accepts.
func (c *Configuration) reach(name string) policy.Reach {
	r := c.Route(name)
	inside := r.prefix()
	if r.UpstreamPath != "" {
		inside = "/" + strings.Trim(r.UpstreamPath, "/")
	}

	kind := fmt.Sprint(r.prefix(), r.Kubernetes != nil, r.AllowPaths)
	// r cannot share its Reach.Kind with other routes if it has its own tools, or if other routes take some of
	// its paths.
	if r.MCP != nil || c.sharesHost(r) {
		kind = r.Name
	}

	return policy.Reach{
		Hosts: c.HostsOf(r), Path: r.prefix(), UpstreamPath: inside, Providers: r.IdentityProviders,
		Accounts: r.AccountsInRules(), Kind: kind, Method: r.methodObstacle,
		CanBeOwn: func(name string) bool { return r.refusesOwnName(name) == "" },
		OwnAccount: func(who *identity.Identity) string {
			name, _ := r.OwnAccount(who)
			return name
		},
		Users: func(who identity.Identity, ownNames []string) []identity.Identity {
			return r.withOwnAccounts(c.asRequesters(who), ownNames)
		},
		RegionOf: func(host string) string {
			server, _ := c.Server(r, strings.Replace(host, "*", "any", 1))
			return server.Region
		},
		AlsoDecides: func(host, path string) string {
			if page := c.PageOf(r, host, path); page != nil {
				return page.Name
			}
			return ""
		},
		Address: func(host, path string) policy.Obstacle { return c.addressObstacle(r, host, path) },
	}
}

// asRequesters returns copies of a hypothetical user with the groups added that allow requesting the user's
// temporary groups. There is one copy for each combination of these requester groups.
func (c *Configuration) asRequesters(who identity.Identity) []identity.Identity {
	users := []identity.Identity{who}
	for _, name := range who.Temporary {
		group := c.TemporaryGroups[strings.TrimPrefix(name, identity.TemporaryPrefix)]
		if group == nil {
			return nil
		}

		var members []identity.Identity
		for _, user := range users[:min(len(users), maxRequesterCombinations)] {
			for _, requesters := range group.Requesters {
				if strings.HasPrefix(requesters, who.Provider()+"/") {
					member := user
					member.Groups = append(slices.Clone(user.Groups), requesters)
					members = append(members, member)
				}
			}
		}
		users = members
	}
	return users
}

// withOwnAccounts appends a copy of each hypothetical user for each of the personal account names that the
// user could have.
func (r *Route) withOwnAccounts(users []identity.Identity, names []string) []identity.Identity {
	own := r.personalAccounts()
	if own == nil {
		return users
	}

	for _, user := range users {
		// Do not change an email address that a rule specifies.
		anyAddress := strings.HasSuffix(user.Email, ".invalid") || user.Email == "anybody@"+own.Domain
		for _, name := range names {
			switch {
			case own.Claim != "":
				user.Claims = map[string]string{own.Claim: name}
			case anyAddress:
				user.Email = name + "@" + own.Domain
			default:
				continue
			}
			users = append(users, user)
		}
	}
	return users
}

// maxRequesterCombinations limits the users that asRequesters expands. It matters only for a Cedar rule that
// requires several temporary groups at once.
const maxRequesterCombinations = 64

// sharesHost reports whether other routes may receive requests for one of r's hosts.
func (c *Configuration) sharesHost(r *Route) bool {
	for _, host := range r.Hosts {
		if len(c.table[host]) != 1 { // a wildcard host has no entry in the table
			return true
		}
	}
	return false
}

func certain(why string) policy.Obstacle { return policy.Obstacle{Why: why, Certain: true} }

func (c *Configuration) addressObstacle(r *Route, host, path string) policy.Obstacle {
	got := c.Match(host, path)
	switch {
	case host != strings.ToLower(host), strings.ContainsAny(host, "*:/ "),
		got != r && !c.HasRoute(host, func(o *Route) bool { return o == r }):
		return certain("the route has no such host")
	case c.lacksServer(r, host):
		return certain(noSuchServer)
	case r.TCPPort() != "" && (got != r || path != r.prefix()):
		return certain("a connection to a TCP application has no path")
	case r.TCPPort() != "":
		return policy.Obstacle{}
	case r.refusesPath(path) != "":
		return certain(r.refusesPath(path))
	case got != r && got != nil && c.PageOf(got, host, path) == r:
		return policy.Obstacle{}
	case r.prefix() != "/" && !under(path, r.prefix()):
		return certain("the route only receives paths under " + r.prefix())
	}

	// In the following cases the route never receives the path as written. A rule for the path can still match
	// other spellings of it, unless the route has exact_paths.
	switch {
	case under(path, "/.iapmesh") || under(path, "/.well-known/iapmesh"):
		return policy.Obstacle{Why: "nodes serve this path themselves", Certain: r.ExactPaths}
	case got != r:
		return policy.Obstacle{Why: "Route/" + got.Name + " handles this path, so only that route's rules apply",
			Certain: r.ExactPaths}
	case c.LeadsElsewhere(r, host, path):
		return policy.Obstacle{Why: "it is another spelling of a different route's path"}
	}
	return policy.Obstacle{}
}

var percentEscape = lazy.MustCompile(`%[[:xdigit:]]{2}`)

// refusesPath returns the reason why this route's policies can never see path, or "" if they can.
func (r *Route) refusesPath(path string) string {
	if strings.Contains(path, ";") && !r.Permits("semicolon") {
		return "nodes refuse a path with a semicolon, unless allow_paths has semicolon"
	}
	if !strings.Contains(path, "%") {
		return ""
	}
	for _, escape := range percentEscape.FindAllString(path, -1) {
		form := map[string]string{"%2F": "encoded_slash", "%5C": "backslash"}[escape]
		if form == "" || !r.Permits(form) && !r.Permits(formEncodedPercent) {
			return "rules see the decoded path: write the character itself instead of " + escape
		}
	}
	return ""
}

func (r *Route) methodObstacle(method, path string) policy.Obstacle {
	switch {
	case r.TCPPort() != "" && method != http.MethodConnect:
		return certain("a connection to a TCP application counts as CONNECT")
	case r.TCPPort() != "":
		return policy.Obstacle{}
	case !servesMethod(method):
		return certain("nodes reject this method before evaluating rules, so you can remove it")
	case r.Kubernetes != nil && KubernetesMethod(method, path) != method:
		return certain("a connection to a pod counts as POST")
	case r.MCP != nil && method != http.MethodGet && method != http.MethodPost && method != http.MethodDelete:
		return policy.Obstacle{Why: "MCP uses only GET, POST and DELETE, and nodes refuse other methods"}
	}
	return policy.Obstacle{}
}

// servesMethod duplicates target.ServesMethod, which this package cannot import.
func servesMethod(method string) bool {
	return strings.Trim(method, "ABCDEFGHIJKLMNOPQRSTUVWXYZ-_") == "" && method != http.MethodConnect &&
		method != http.MethodTrace && method != "TRACK"
}
