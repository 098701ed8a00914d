package policy

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// Reach describes which requests a route can receive. Decisions do not use it. It guides the searches of
// [Set.Slips], [Set.VoidConditions], [Compare], [Set.Access] and test invariants.
type Reach struct {
	Hosts        []string // each may start with "*."
	Path         string   // the route's path prefix; no trailing slash unless it is "/"
	UpstreamPath string   // the corresponding prefix on the upstream
	Providers    []string // the identity providers whose users can sign in
	Accounts     []string // accounts that users can log in to, including OwnAccount if enabled

	// OwnAccount returns a user's personal account, or "". It may be nil.
	OwnAccount func(*identity.Identity) string
	// CanBeOwn reports whether name could be some user's personal account. It may be nil.
	CanBeOwn func(name string) bool
	// Users returns variants of a synthetic user that have what the route needs: a group that may request the
	// user's temporary groups and, in additional variants, each of the personal accounts in ownNames. It may be
	// nil.
	Users func(who identity.Identity, ownNames []string) []identity.Identity
	// RegionOf returns the region of the fleet server that host identifies. It may be nil.
	RegionOf func(host string) string
	// AlsoDecides returns the name of another route that must also allow a request, or "". It may be nil.
	AlsoDecides func(host, path string) string
	// Address returns the reason, if any, why the route does not receive requests for a host and canonical
	// path.
	Address func(host, path string) Obstacle
	// Method returns the reason, if any, why requests with this method and path never reach the policies.
	Method func(method, path string) Obstacle
	// Kind is equal for routes whose Address and Method functions behave the same, each for its own hosts.
	Kind string
}

// Obstacle is the reason why a request does not reach a route. The zero value means that it does.
type Obstacle struct {
	Why string
	// Certain is set if the route's policies never see the request, not even in another spelling or before it
	// is refused.
	Certain bool
}

// site is a route together with its Reach.
type site struct {
	*route
	Reach
	// anyProvider is set if users of any identity provider must be considered, because the route's providers
	// are unknown or the route has no permits yet.
	anyProvider bool

	lists  atomic.Pointer[nameLists]     // see listsBeside
	shared atomic.Pointer[sharedForbids] // see forbidsSharedWith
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

// cachedSite is like siteOf, but caches the result and sorts its accounts. The caller must not modify the
// result.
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

// firstRequest returns an anonymous request for a route's root path, with the same defaults as policy tests.
func (s *Set) firstRequest(at *site) Request {
	return Request{Anonymous: true, Route: at.name(), Method: http.MethodGet, Path: at.Path,
		Host: strings.Replace(at.Hosts[0], "*", anyServer, 1), SourceIP: defaultAddress(), Now: defaultTime(),
		Region: s.firstRegion()}
}

// anyWebsite returns the Reach to use when the Source provides none.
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

// hostNames returns the route's hosts, with each wildcard replaced by a placeholder label.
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

// class returns a key that is equal for routes that receive equivalent requests, considering only the
// attributes in reads.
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

// below reports whether path is equal to prefix or is under it.
func below(path, prefix string) bool {
	rest, ok := strings.CutPrefix(path, strings.TrimSuffix(prefix, "/"))
	return ok && (rest == "" || rest[0] == '/')
}
