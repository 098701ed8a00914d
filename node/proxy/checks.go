package proxy

import (
	"cmp"
	"context"
	"crypto/tls"
	"maps"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/healthcheck"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/policy"
)

// checkClient is the client address used in active health checks. It is reserved for documentation (RFC
// 5737), so no application grants it privileges, and banning it is harmless.
const checkClient = "192.0.2.1"

// poolHooks implements the callbacks that the upstream pool needs from the proxy.
type poolHooks struct {
	nodeSender
	p *Proxy
}

// HTTPHealth implements healthcheck.Routes.
func (h poolHooks) HTTPHealth(route string) *healthcheck.Route {
	if rp := h.p.plan.Load().named(route); rp != nil {
		return rp.http
	}
	return nil
}

// planHTTPHealth builds the HTTP health configuration of a route. It carries over the route's health states
// from the current plan.
func (p *Proxy) planHTTPHealth(rp *routePlan) *healthcheck.Route {
	r := rp.route
	prefix, _ := target.Prefixes(r)
	admitsAnyone := func(rule policy.Item) bool { return rule.Anyone && len(rule.Paths) == 0 }
	h := &healthcheck.Route{Hosts: map[string]bool{}, DefaultHost: checkedHost(r.Hosts), Path: prefix + "/",
		Forwarder: forwarder{p, rp}, States: new(healthcheck.States),
		RequiresSignIn: !slices.ContainsFunc(r.Allow, admitsAnyone),
		HasHealthCheck: strings.HasPrefix(r.Health, "/") || r.Health == upstream.HealthGRPC}
	for _, host := range r.Hosts {
		if !strings.HasPrefix(host, "*") {
			h.Hosts[host] = true
		}
	}

	if before := p.plan.Load().named(r.Name); before != nil && before.http != nil {
		h.States = before.http.States
	}
	return h
}

// checkedHost returns the first host that is not a wildcard. If all hosts are wildcards, it returns a name
// that matches the first.
func checkedHost(hosts []string) string {
	first := max(0, slices.IndexFunc(hosts, func(h string) bool { return !strings.HasPrefix(h, "*") }))
	return strings.Replace(hosts[first], "*", "health-check", 1)
}

// prepareCheck implements upstream.Pool.PrepareCheck. It gives r the Host and headers that a user's request
// would have. The path of r must already be the application's own path.
func (p *Proxy) prepareCheck(route string, r *http.Request) error {
	rp := p.planFor(p.cfg.Views.Load()).named(route)
	if rp == nil {
		return fault.New(fault.NotFound, "route %s was deleted", route)
	}

	host := checkedHost(rp.route.Hosts)
	if r.Context().Value(healthcheck.OmitPort{}) == nil {
		host += rp.http.Port()
	}

	x := forwarder{p, rp}.exchange(host)
	x.in.Method, x.in.RequestURI = r.Method, r.URL.RequestURI()
	if err := x.openSecrets(); err != nil {
		return err
	}

	out := x.checkRequest(r.Context(), http.Header{"User-Agent": r.Header["User-Agent"]})
	r.Host = cmp.Or(out.Host, r.Host)
	maps.Copy(r.Header, out.Header)
	return nil
}

// forwarder implements healthcheck.Forwarder with the code that forwards users' requests.
type forwarder struct {
	p     *Proxy
	route *routePlan
}

// exchange returns an exchange for an anonymous request to host, which may include a port.
func (f forwarder) exchange(host string) *exchange {
	in := &http.Request{Host: host, URL: new(url.URL), TLS: new(tls.ConnectionState)}
	return &exchange{p: f.p, in: in, plan: f.route.plan.Load(), route: f.route, protocol: plainHTTP{},
		source: source{text: checkClient},
		req: gate.Request{ID: newID(), View: f.p.cfg.Views.Load(), Route: f.route.route,
			Host: addressOf("", host).host}}
}

// checkRequest returns the request that the application receives for an exchange created by
// forwarder.exchange.
func (x *exchange) checkRequest(ctx context.Context, h http.Header) *http.Request {
	x.hops = x.fingerprint()
	out := (&http.Request{Method: x.in.Method, URL: new(url.URL), Header: h}).WithContext(ctx)
	x.rewrite(out)
	return out
}

// Request implements healthcheck.Forwarder.
func (f forwarder) Request(ctx context.Context, method string, u *url.URL, h http.Header) *http.Request {
	x := f.exchange(u.Host)
	config := x.plan.view.Config
	path, err := target.Parse(u.RequestURI())
	ours := slices.Contains([]string{"", "443", f.Port(), f.advertisedPort()}, u.Port())
	if err != nil || !ours || config.Match(x.req.Host, path.Clean) != f.route.route ||
		target.Reserved(config, x.req.Host, path.Clean) {
		return nil
	}
	if _, ok := target.Inside(f.route.route, path); !ok {
		return nil
	}

	x.in.Method, x.in.URL, x.in.RequestURI, x.req.Path = method, u, u.RequestURI(), path
	_ = x.openSecrets() // a missing secret raises its own warning
	return x.checkRequest(ctx, h)
}

// Port implements healthcheck.Forwarder.
func (f forwarder) Port() string {
	if settings := f.route.plan.Load().view.Config.Settings; settings != nil {
		issuer, err := url.Parse(settings.Issuer)
		if err == nil && issuer.Port() != "" {
			return issuer.Port()
		}
	}
	return f.advertisedPort()
}

func (f forwarder) advertisedPort() string {
	if self := f.p.cfg.Views.Load().Keyring.Nodes[f.p.cfg.Node]; self != nil {
		return addressOf("https", self.Addresses.Proxy).port
	}
	return ""
}

// Rewrite implements healthcheck.Forwarder.
func (f forwarder) Rewrite(host string, h http.Header) { f.exchange(host).rewriteURLs(h) }

// IsInternal implements healthcheck.Forwarder. It runs for every redirect sent to a user, so it avoids
// allocations in the common case.
func (f forwarder) IsInternal(host, location string) bool {
	scheme, rest, _ := strings.Cut(location, "//")
	if scheme != "" && !strings.EqualFold(scheme, "http:") && !strings.EqualFold(scheme, "https:") {
		return false
	}
	if end := strings.IndexAny(rest, `/?#\`); end >= 0 {
		rest = rest[:end]
	}

	at := addressOf(cmp.Or(strings.TrimSuffix(scheme, ":"), "https"), rest)
	if at.host == "" || f.route.plan.Load().knows(at.host) || slices.Contains(f.route.addresses, at) {
		return false
	}

	upstreamName := slices.ContainsFunc(f.route.addresses, func(own address) bool { return own.host == at.host })
	if !upstreamName && !isInternalName(at.host) {
		return false
	}

	// Ignore redirects to an identity provider, which users may well be able to reach on the intranet.
	// Providers that use neither OAuth nor SAML, such as CAS, are recognized by the return URL in the query.
	_, query, _ := strings.Cut(location, "?")
	signsIn := strings.Contains(query, "client_id=") || strings.Contains(query, "SAMLRequest=") ||
		!upstreamName && at.host != "localhost" && strings.Contains(query, host)
	return !signsIn && f.exchange(host).outside(location) == location
}

// isInternalName reports whether a host is a private address, or a name that only resolves on the
// application's machine, in its container network or in its Kubernetes cluster.
func isInternalName(host string) bool {
	if strings.Contains(host, ":") || strings.Trim(host, "0123456789.") == "" {
		addr, err := netip.ParseAddr(host)
		return err == nil && (addr.Unmap().IsPrivate() || !addr.Unmap().IsGlobalUnicast())
	}

	host = strings.TrimSuffix(host, ".")
	return !strings.Contains(host, ".") || slices.ContainsFunc(internalSuffixes[:], func(suffix string) bool {
		return strings.HasSuffix(host, suffix)
	})
}

// internalSuffixes lists the suffixes of internal host names. It omits plain .local and .internal, because
// companies use those for their intranets.
var internalSuffixes = [...]string{ // never modified
	".localdomain", ".svc", ".cluster.local", ".docker.internal", ".compute.internal", ".ec2.internal",
}
