package proxy

import (
	"cmp"
	"crypto/tls"
	"fmt"
	"maps"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/internal/wire/cachecontrol"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/assertion"
	"github.com/iapmesh/iapmesh/node/proxy/healthcheck"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/public"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	defaultTimeout  = time.Minute // for the response headers to arrive
	defaultBodyWait = time.Minute // for the next chunk of a request body
)

// plan holds what this node precomputes from a configuration in order to serve requests.
type plan struct {
	view    *state.View                // the first view with this configuration
	checked atomic.Pointer[state.View] // the latest view for which the plan is known to be valid
	relayed map[string]bool            // the other regions through which routes are relayed
	private bool                       // this node is a private proxy
	trusted []netip.Prefix
	asking  []netip.Prefix // addresses of ingresses, which are also in trusted
	hsts    string         // the HSTS header's value; empty if disabled
	device  string         // the host of device_url, unless it is also a sign-in host
	signIn  []string       // the hosts that Settings names
	routes  map[*resource.Route]*routePlan
	ordered []*routePlan // by name
	fleets  []*routePlan
	public  *public.Checker
	// claimed holds the folded names of all routes' claim_headers. They are stripped on every route, because
	// the values are unsigned, and another route may reach the same application at a different address.
	claimed  map[string]*resource.Route
	asserted map[*resource.Route]resource.HeaderSet // see resource.AssertionHeaders

	relayConfig string // the value of headerRelay that names this configuration's revision
}

// routePlan holds what this node precomputes for one route. Plans share the routePlan of an unchanged route,
// so it must depend on nothing but the route and what reusable checks.
type routePlan struct {
	plan       atomic.Pointer[plan] // the newest plan that has this route
	route      *resource.Route
	kind       protocolKind
	load       *routeLoad
	assertions []string // canonical names of the headers that carry the assertion
	claims     []claimHeader
	upstreams  *upstream.Group   // nil if only an ingress forwards the route's requests
	members    []upstream.Member // the members of upstreams, excluding other regions' proxies
	cookie     string            // name of the affinity cookie; empty without affinity
	local      *upstream.Group   // replaces upstreams for requests from other nodes
	addresses  []address         // the upstreams' addresses
	bodyWait   time.Duration
	requests   []header        // request headers that the route sets
	secrets    []*secretHeader // request headers whose values come from secrets
	answers    []header        // response headers to set, or to remove if the value is empty
	// own holds the headers that clients may not send because of this route's fields. See exchange.ownHeaders.
	own     ownHeaders
	relayed []string // the other regions through which the route is relayed
	seconds prometheus.Observer
	usual   prometheus.Counter // counts allowed requests with status 200
	// regions holds, for a fleet, the upstreams and local groups for each region's servers.
	regions map[string]*routePlan

	http   *healthcheck.Route // nil if the route has no HTTP upstreams
	fleet  *fleetLogins       // nil unless the route is a fleet
	digest func() [32]byte    // routeDigest, cached because a fleet's route is large

	mayOverride    bool // the route's zone allows cacheOverrides
	cacheOverrides cachecontrol.Overrides
}

// named returns the plan of the named route, or nil if there is none. The receiver may be nil.
func (n *plan) named(route string) *routePlan {
	if n == nil {
		return nil
	}
	return n.routes[n.view.Config.Route(route)]
}

type header struct{ name, value string }

type claimHeader struct{ name, claim string }

// planFor returns the plan of the view's configuration.
func (p *Proxy) planFor(view *state.View) *plan {
	if have := p.plan.Load(); have != nil && have.checked.Load() == view {
		return have
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	have := p.plan.Load()
	if have != nil && (have.checked.Load() == view || p.carryOver(have, view)) {
		return have
	}

	next := p.makePlan(view, have)
	// A request with an old view must not replace a newer plan.
	if have == nil || !view.Revision.Before(have.checked.Load().Revision) {
		p.plan.Store(next)
		groups := make([]*upstream.Group, 0, 2*len(next.ordered))
		for _, r := range next.ordered {
			r.plan.Store(next)
			groups = append(groups, r.upstreams, r.local)
		}
		p.upstreams.Keep(groups...)
		p.keepRegions(next)
	}
	return next
}

// makePlan builds the plan of a view. It reuses the unchanged routes of the current plan, which may be nil.
// The caller holds p.mu.
func (p *Proxy) makePlan(view *state.View, current *plan) *plan {
	c := view.Config
	n := &plan{view: view, public: public.NewChecker(c),
		routes: make(map[*resource.Route]*routePlan, len(c.Routes)), ordered: make([]*routePlan, 0, len(c.Routes)),
		claimed: map[string]*resource.Route{}, asserted: resource.AssertionHeaders(c),
		relayed: map[string]bool{}, private: view.Keyring.IsPrivate(p.cfg.Node)}
	n.checked.Store(view)
	n.relayConfig = relayConfig + view.ConfigRevision.Exact()

	if c.Settings != nil {
		n.signIn = append([]string{c.Settings.SignInHost}, c.Settings.SignInReturnHosts...)
		if h := c.Settings.DeviceHost(); h != "" && !c.Settings.ForSignIn(h) {
			// Treat the host as known, so that its requests get an error that says they reached the wrong port.
			n.signIn, n.device = append(n.signIn, h), h
		}
		if age := time.Duration(c.Settings.HSTS); age > 0 {
			n.hsts = "max-age=" + strconv.Itoa(int(age.Seconds()))
		}
		n.trusted, n.asking = trustedBy(c), prefixes(c.Settings.Ingresses)
	}

	for _, r := range c.Routes {

		rp := current.reusable(n, r)
		if rp == nil {
			rp = p.planRoute(n, r)
		}
		n.add(rp)
	}

	for region := range n.relayed {
		p.farRegionAt(region, view) // a reused route needs the region's current proxies too
	}
	return n
}

// reusable returns n's plan of a route if that is also valid in next, and otherwise nil. The receiver may be
// nil.
func (n *plan) reusable(next *plan, r *resource.Route) *routePlan {
	if n == nil || n.private != next.private {
		return nil
	}
	if rp := n.routes[r]; rp != nil && rp.mayOverride == next.mayOverrideCaching(r) {
		return rp
	}
	return nil
}

func (n *plan) mayOverrideCaching(r *resource.Route) bool {
	return len(n.view.Config.ForbiddenCacheHeaders(r)) == 0
}

// add adds a route to the plan. It does not modify rp, which other plans may share.
func (n *plan) add(rp *routePlan) {
	r := rp.route
	n.routes[r] = rp
	n.ordered = append(n.ordered, rp)
	if rp.fleet != nil {
		n.fleets = append(n.fleets, rp)
	}

	for _, region := range rp.relayed {
		n.relayed[region] = true
	}
	var buf [128]byte
	for _, claim := range rp.claims {
		if folded := identity.FoldHeader(&buf, claim.name); n.claimed[string(folded)] == nil {
			n.claimed[string(folded)] = r
		}
	}
}

func (p *Proxy) planRoute(n *plan, r *resource.Route) *routePlan {
	rp := &routePlan{
		bodyWait: cmp.Or(time.Duration(r.BodyTimeout), defaultBodyWait),
		route:    r, kind: kindOf(r), assertions: []string{assertion.Header}, load: p.loadOf(r.Name),
		seconds: p.metrics.seconds.WithLabelValues(r.Name),
		usual:   p.metrics.requests.WithLabelValues(r.Name, "200", "allow"),
		digest:  sync.OnceValue(func() [32]byte { return routeDigest(r) }),
	}
	rp.plan.Store(n)
	rp.planHeaders()

	rp.mayOverride = n.mayOverrideCaching(r)
	if rp.mayOverride {
		rp.cacheOverrides = cachecontrol.OverridesIn(r.ResponseHeaders)
	}

	for _, name := range r.Assertion.Headers {
		rp.assertions = append(rp.assertions, http.CanonicalHeaderKey(name))
	}
	for _, name := range slices.Sorted(maps.Keys(r.Assertion.ClaimHeaders)) {
		rp.claims = append(rp.claims, claimHeader{http.CanonicalHeaderKey(name), r.Assertion.ClaimHeaders[name]})
	}

	timeout := time.Duration(r.Timeout)
	if timeout == 0 {
		timeout = defaultTimeout
	}
	if r.Affinity {
		rp.cookie = affinityCookie(r.Name)
	}

	health, passive := r.Health, r.Health == resource.HealthPassive
	if passive {
		health = ""
	}
	var healthOf string
	if len(r.Upstreams) > 0 && r.TCPPort() == "" {
		healthOf, rp.http = r.Name, p.planHTTPHealth(rp)
	}

	if r.IsFleet() {
		p.planFleet(n, rp)
		return rp
	}

	var members []upstream.Member
	for _, u := range r.Upstreams {
		if at, err := url.Parse(u.URL); err == nil { // routes are already validated
			rp.addresses = append(rp.addresses, addressOf(at.Scheme, cmp.Or(at.Host, "localhost")))
		}
		members = append(members, upstream.Member{Region: u.Region, Weight: u.Weight,
			Config: upstream.Config{URL: u.URL, CA: u.CA, ServerName: u.ServerName, MinTLS: u.MinTLS, Verify: u.Verify,
				ClientCertificate: u.ClientCertificate.Secret, Answer: timeout, Health: health, HealthOf: healthOf,
				Passive: passive, Connect: cmp.Or(time.Duration(r.ConnectTimeout), p.cfg.ConnectWait)}})
		if rp.kind.connect != nil {
			rp.kind.connect(p, r, &members[len(members)-1].Config)
		}
	}
	p.planUpstreams(n, rp, members)
	return rp
}

// planHeaders precomputes the headers that the route sets and strips.
func (rp *routePlan) planHeaders() {
	r, set := rp.route, map[string]*resource.Route{}
	var buf [128]byte
	for name, value := range r.RequestHeaders {
		set[string(identity.FoldHeader(&buf, name))] = r
		if value != "" {
			rp.requests = append(rp.requests, header{http.CanonicalHeaderKey(name), value})
		}
	}
	for name, secret := range r.SecretHeaders {
		set[string(identity.FoldHeader(&buf, name))] = r
		rp.secrets = append(rp.secrets, &secretHeader{name: http.CanonicalHeaderKey(name), secret: secret})
	}
	for name, value := range r.ResponseHeaders {
		rp.answers = append(rp.answers, header{http.CanonicalHeaderKey(name), value})
	}

	rp.own = ownHeaders{set: set, impersonation: rp.namesImpersonation()}
}

// knows reports whether host belongs to a route or is a sign-in host.
func (n *plan) knows(host string) bool {
	return n.view.Config.HasRoute(host, func(*resource.Route) bool { return true }) ||
		slices.Contains(n.signIn, host)
}

// certificate returns the TLS client certificate in the named secret, which the mesh presents to applications
// that request one.
func (p *Proxy) certificate(secret string) (*tls.Certificate, error) {
	at := p.cfg.Views.Load().Keyring
	pair, err := p.cfg.Secrets.Open(at, at.GroupOfUserSecret(p.cfg.Node, secret), keyring.UserSecret(secret))
	if err != nil {
		return nil, fmt.Errorf("client certificate: %w", err)
	}
	c, err := keypair.Decode("secret "+secret, pair, pair)
	if err != nil {
		return nil, fmt.Errorf("client certificate: %w", err)
	}
	return &c.Certificate, nil
}
