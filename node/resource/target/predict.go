package target

import (
	"cmp"
	"fmt"
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

// Prediction is the decision that proxies would make for a request.
type Prediction struct {
	policy.Decision
	Route   *resource.Route
	Request policy.Request // the request as the policies evaluated it
	Stale   bool           // denied only because the view is older than the route allows
}

// EveryRegion is a hasProxy function that always returns true, for callers that do not know the nodes.
func EveryRegion(string) bool { return true }

// Route finds the route of a host and a request target, such as /a%20b?c. The error is NotFound if a proxy
// would answer 404, and Invalid if it would answer 400.
func Route(c *resource.Configuration, host, uri string) (*resource.Route, Path, error) {
	const refused = "a node would respond with 400: %w"
	t, err := Parse(uri)
	if err != nil {
		return nil, t, fmt.Errorf(refused, err)
	}

	route := c.Match(host, t.Clean)
	if route == nil {
		return nil, t, fault.New(fault.NotFound, "no route has host %s and path %s: a node would "+
			"respond with 404", host,
			t.Clean)
	}

	if err := t.RefusedBy(route); err != nil {
		return nil, t, fmt.Errorf(refused, err)
	}
	for _, path := range t.otherReadings(route) {
		if c.Match(host, path) != route {
			err := fault.New(fault.Invalid, "path: it can be read as one of another route")
			return nil, t, fmt.Errorf(refused, err)
		}
	}
	return route, t, nil
}

// otherReadings returns the Literal path and the Decodings of a path that has passed RefusedBy.
func (t Path) otherReadings(route *resource.Route) []string {
	decodings, _ := t.Decodings(route) // RefusedBy has already checked the error
	if t.Literal == "" {
		return decodings
	}
	return append([]string{t.Literal}, decodings...)
}

// Decide returns the decision that the proxies handling a request would make, assuming fresh views. The
// request's path must be clean and belong to the route. See resource.Configuration.DecideAcrossRegions for
// hasProxy.
func Decide(
	c *resource.Configuration, route *resource.Route, r policy.Request, hasProxy func(region string) bool,
) policy.Decision {
	if err := Screen(c, r.Method, r.Host, r.Path); err != nil {
		return refusal(err.Error())
	}
	d := c.DecideAcrossRegions(route, r, hasProxy)
	if why := screenCall(r.Method, r.Operation.Tool); d.Allow && route.MCP != nil && why != "" {
		return refusal(why)
	}
	return d
}

func refusal(why string) policy.Decision {
	return policy.Decision{Refused: true, Reason: "refused: " + why}
}

// Memberships splits a user's temporary groups into valid and void memberships. A membership is void if the
// user is not among the group's requesters.
func Memberships(c *resource.Configuration, who *identity.Identity) (held, void []string) {
	for _, group := range who.Temporary {
		if c.MayAsk(who, strings.TrimPrefix(group, identity.TemporaryPrefix)) {
			held = append(held, group)
		} else {
			void = append(void, group)
		}
	}
	return held, void
}

// Predict returns the decision that the proxies handling a request would make. It derives the path and the
// route from uri, and returns the errors of [Route] and [Screen]. See
// resource.Configuration.DecideAcrossRegions for hasProxy.
func Predict(
	c *resource.Configuration, r policy.Request, uri string, hasProxy func(region string) bool,
) (*Prediction, error) {
	route, t, err := Route(c, r.Host, uri)
	if err != nil {
		return nil, err
	}
	if err := Screen(c, r.Method, r.Host, t.Clean); err != nil {
		return nil, err
	}

	var void []string
	r.Principal.Temporary, void = Memberships(c, &r.Principal)

	r.Path = t.Clean
	d := Decide(c, route, r, hasProxy)
	for _, path := range t.otherReadings(route) { // all must be allowed
		if d.Allow {
			r.Path = path
			d = Decide(c, route, r, hasProxy)
		}
	}

	if !d.Allow && len(void) > 0 {
		d.Reason += "; the user is not among the requesters of " + strings.Join(void, " or ")
	}
	stale := d.Allow && route.RefusesAge(r.KeyringAge)
	if stale {
		d = tooOld(route)
	}

	route.Address(&r)
	r.Region = cmp.Or(d.OtherRegion, r.Region)
	return &Prediction{Decision: d, Route: route, Request: r, Stale: stale}, nil
}

func tooOld(route *resource.Route) policy.Decision {
	return refusal("the route allows no view older than " + route.StalenessLimit().String())
}

// testProvider is the default identity provider for users in policy tests.
const testProvider = "test"

// ForTests returns the decider for policy tests. A test may specify a route's name instead of a host.
func ForTests(c *resource.Configuration) policy.TestDecider {
	return func(r policy.Request, rawPath string) policy.Decision {
		route := c.Route(r.Route)
		if r.Principal.Provider() == testProvider && c.Providers[testProvider] == nil &&
			len(route.IdentityProviders) > 0 {
			r.Principal.Subject = route.IdentityProviders[0] + strings.TrimPrefix(r.Principal.Subject, testProvider)
		}

		r.Host = strings.ToLower(r.Host)
		if !c.HasRoute(r.Host, func(o *resource.Route) bool { return o == route }) {
			r.Host = route.Example(route.Hosts[0])
		}
		if rawPath != "" {
			rawPath = asSent(route, &r, rawPath)
		}

		if rawPath != "" && (route.TCPPort() != "" || Below(r.Path, strings.TrimSuffix(route.Path, "/"))) {
			got, err := Predict(c, r, rawPath, EveryRegion)
			if err != nil {
				return policy.Decision{Reason: err.Error()}
			}
			return got.Decision
		}

		r.Principal.Temporary, _ = Memberships(c, &r.Principal)
		d := decideAnywhere(c, route, r)
		if d.Allow && route.RefusesAge(r.KeyringAge) {
			return tooOld(route)
		}
		return d
	}
}

// asSent rewrites a test's request to what a client would send, and returns its path. This lets a test use
// any ordinary method for a TCP connection or a tool call.
func asSent(route *resource.Route, r *policy.Request, rawPath string) string {
	port := route.TCPPort()
	switch {
	case !ServesMethod(r.Method):
	case port != "":
		r.Method = http.MethodConnect
	case r.Operation.Tool != "":
		r.Method = http.MethodPost
	}
	if port == "" {
		return rawPath
	}
	r.Path = resource.TunnelPrefix + port
	return r.Path
}

// decideAnywhere is like Decide, but also accepts an address that a proxy would not match to the route. In
// that case, it evaluates only the route's own rules.
func decideAnywhere(c *resource.Configuration, route *resource.Route, r policy.Request) policy.Decision {
	if c.Match(r.Host, r.Path) == route {
		return Decide(c, route, r, EveryRegion)
	}
	connects := route.TCPPort() != "" && r.Method == http.MethodConnect
	if err := Screen(c, r.Method, r.Host, r.Path); err != nil && !connects {
		return refusal(err.Error())
	}
	route.Address(&r)
	d := c.Policy.Decide(&r)
	if why := route.RefusesLogin(&r); d.Allow && why != "" {
		return refusal(why)
	}
	return d
}
