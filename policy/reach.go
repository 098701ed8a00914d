package policy

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// Reach says which requests a route can get. No decision reads it: it is for the searches of
// [Set.Slips], [Set.VoidConditions], [Compare], [Set.Access] and the invariants of tests.
type Reach struct {
	Hosts        []string // each may begin with *.
	Path         string   // where the route begins; it ends with a slash only if it is /
	UpstreamPath string   // the same for its application
	Providers    []string // the identity providers whose users can sign in
	Accounts     []string // all that users can log in to, with OwnAccount if the route has it

	// OwnAccount returns the personal account of a user, or nothing. It may be nil.
	OwnAccount func(*identity.Identity) string
	// CanBeOwn reports whether some user can have a name as their personal account. It may be nil.
	CanBeOwn func(name string) bool
	// Users returns the users who are like an invented one, and have what the route needs: a group that may
	// request their temporary groups and, in further copies, each of these personal accounts. It may be nil.
	Users func(who identity.Identity, ownNames []string) []identity.Identity
	// RegionOf returns the region of the server that a host of a fleet names. It may be nil.
	RegionOf func(host string) string
	// AlsoDecides names another route that must allow a request, too, or returns "". It may be nil.
	AlsoDecides func(host, path string) string
	// Address says why the route does not get a host and a canonical path.
	Address func(host, path string) Obstacle
	// Method says why policies never see a method at such a path.
	Method func(method, path string) Obstacle
	// Kind is equal for routes whose two functions answer alike, each for its own hosts.
	Kind string
}

// Obstacle is why a request does not come to a route. The zero value says that it does.
type Obstacle struct {
	Why string
	// Nor can the route's policies see it in another spelling, or before it is refused.
	Certain bool
}

// site is a route with the requests that it can get.
type site struct {
	*route
	Reach
	// Nothing is known of its identity providers, or it allows nobody yet. So anybody may ask.
	anyProvider bool

	lists atomic.Pointer[nameLists] // see listsBeside
}

func (s *Set) siteOf(name string) *site {
	rt := s.routes[name]
	if s.reach == nil {
		return &site{route: rt, Reach: anyWebsite(), anyProvider: true}
	}
	at := &site{route: rt, Reach: s.reach(name)}
	isPermit := func(r *rule) bool { return !r.forbid }
	at.anyProvider = len(at.Providers) == 0 && !slices.ContainsFunc(rt.rules(), isPermit)
	return at
}

// cachedSite is siteOf, with sorted accounts. Do not change the result.
func (s *Set) cachedSite(name string) *site {
	if at, ok := s.sites.Load(name); ok {
		return at.(*site)
	}

	at := s.siteOf(name)
	if at.Accounts != nil {
		at.Accounts = sorted(at.Accounts)
	}
	s.sites.Store(name, at)
	return at
}

// ownName returns the personal account of a user, or "".
func (at *site) ownName(who *identity.Identity) string {
	if at.OwnAccount == nil {
		return ""
	}
	return at.OwnAccount(who)
}

func (at *site) alsoDecides(host, path string) string {
	if at.AlsoDecides == nil {
		return ""
	}
	return at.AlsoDecides(host, path)
}

// firstRequest is an anonymous request for the first page of a route, with the defaults of tests.
func (s *Set) firstRequest(at *site) Request {
	return Request{Anonymous: true, Route: at.name(), Method: http.MethodGet, Path: at.Path,
		Host: strings.Replace(at.Hosts[0], "*", anyServer, 1), SourceIP: defaultAddress(), Now: defaultTime(),
		Region: s.firstRegion()}
}

// anyWebsite is the reach of a route whose source does not say.
func anyWebsite() Reach {
	return Reach{
		Hosts: []string{"*.invalid"}, Path: "/",
		Address: func(string, string) Obstacle { return Obstacle{} },
		Method: func(method, _ string) Obstacle {
			if method == http.MethodConnect {
				return Obstacle{"it applies only to TCP applications", true}
			}
			return Obstacle{}
		},
	}
}

func (at *site) name() string { return string(at.entity.UID.ID) }

// hostNames returns one name for each host of the route.
func (at *site) hostNames() []string {
	names := make([]string, len(at.Hosts))
	for i, h := range at.Hosts {
		names[i] = strings.Replace(h, "*", unnamed, 1)
	}
	return names
}

func (at *site) hasWildcard() bool {
	return slices.ContainsFunc(at.Hosts, func(h string) bool { return strings.HasPrefix(h, "*") })
}

// class is equal for routes on which a rule that reads so much has the same requests to match.
func (at *site) class(reads needs) string {
	if reads&(needHost|readsRoute) != 0 {
		return at.name()
	}
	parts := []string{fmt.Sprint(at.operations, at.exact)}
	if reads&readsCaller != 0 && !at.anyProvider {
		parts = append(append(parts, "providers"), at.Providers...)
	}
	if reads&needAccount != 0 {
		parts = append(append(parts, ""), at.Accounts...)
	}
	if reads&(needHTTP|needTool) != 0 {
		parts = append(parts, "", at.Kind)
	}
	return strings.Join(parts, "\n")
}

// below reports whether a path is a prefix, or lies below it.
func below(path, prefix string) bool {
	rest, ok := strings.CutPrefix(path, strings.TrimSuffix(prefix, "/"))
	return ok && (rest == "" || rest[0] == '/')
}
