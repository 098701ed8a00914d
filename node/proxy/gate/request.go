package gate

import (
	"context"
	"net/netip"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wire/forwarded"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/service"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
)

// Caller is the sender of a request, as authenticated by the protocol.
type Caller struct {
	Session *session.Session // nil for an anonymous caller
	// Foreign is a session from an identity provider that the route does not accept. The caller is treated as
	// anonymous, but is identified in the record of a denial.
	Foreign *session.Session
	Barred  error         // why the service's key does not allow the call; nil if it does
	Source  netip.Addr    // the caller's address, as far as it can be trusted
	Via     *keyring.Node // the relaying node in another region; nil for a direct request
	// Forwarding holds the forwarding headers that Source sent. See policy.Request.
	Forwarding forwarded.Headers
}

// MethodConnect is the Method of a request for a TCP application. The request's Path is the route's path.
const MethodConnect = "CONNECT"

// Request is what the gate authorizes: an HTTP request or an entire connection.
type Request struct {
	ID, TraceID  string
	Host, Method string // as policies and records see them
	Path         target.Path
	MovesTo      target.Path      // the destination of a WebDAV copy or move, which must also be allowed
	Op           policy.Operation // the operation found by a gateway; zero for plain HTTP or TCP
	// Unless is an optional operation that needs no allow rule, but denies the request if a deny rule matches
	// it.
	Unless    policy.Operation
	Detail    map[string]string // optional details that a gateway adds to the record
	Caller    Caller
	View      *state.View
	Route     *resource.Route // the route that Match found in View
	Upstream  string          // the name of the chosen upstream, or of the requesting ingress
	Forwarded bool            // if allowed, this node forwards the request to an application or another node
	Stream    bool            // the request is open-ended, like a WebSocket or a tunnel
	Protocol  Protocol
}

// Protocol is the interface that a request's protocol provides to the gate. While the Permit is open, its
// methods are also called from other goroutines.
type Protocol interface {
	// Check applies the protocol's own rules to a request that the route's policies allow. An error denies the
	// request, and is recorded as the reason.
	Check(*resource.Route) error
	// Renew returns a renewed session for the user, or nil if there is none.
	Renew(context.Context, *session.Session) (*session.Session, error)
	// CanRenew reports whether the client has sent what Renew needs to renew the session of a stream.
	CanRenew(*session.Session) bool
	// Interrupt is called when access has ended. It unblocks operations that do not observe the Permit's
	// context.
	Interrupt()
}

// Errors returned by Match, in addition to errors of kind Invalid.
var (
	ErrNoRoute   = fault.New(fault.NotFound, "no route has this host and path")
	ErrNotServed = fault.New(fault.Unavailable, "this node may not serve the route")
)

// paths returns the clean and literal forms of the paths that a request reads or writes. Unused entries are
// empty.
func (r *Request) paths() [4]string {
	return [4]string{r.Path.Clean, r.Path.Literal, r.MovesTo.Clean, r.MovesTo.Literal}
}

// decodings returns the other paths to which the route's application may decode the request's paths.
func (r *Request) decodings(route *resource.Route) ([]string, error) {
	own, err := r.Path.Decodings(route)
	if err != nil {
		return nil, err
	}

	destination, err := r.MovesTo.Decodings(route)
	return append(own, destination...), err
}

// Call returns the service.Call that describes r as a request for route.
func (g *Gate) Call(r *Request, route *resource.Route) service.Call {
	return service.Call{Host: r.Host, Route: route, Source: r.Caller.Source, Region: g.cfg.Region}
}

// Match finds the route for a request's host and path. All of the request's paths must match that route, and
// both this node and any relaying node must be allowed to serve it. The route is returned even with an error,
// except for ErrNoRoute.
func (g *Gate) Match(view *state.View, r *Request) (*resource.Route, error) {
	route := view.Config.Match(r.Host, r.Path.Clean)
	if route == nil {
		return nil, ErrNoRoute
	}
	err := r.Path.RefusedBy(route)
	if err == nil && r.MovesTo.Raw != "" {
		err = r.MovesTo.RefusedBy(route)
	}
	if err != nil {
		return route, err
	}

	decodings, err := r.decodings(route)
	if err != nil {
		return route, err
	}
	paths := r.paths()
	for _, path := range append(paths[1:], decodings...) {
		if path != "" && view.Config.Match(r.Host, path) != route {
			return route, fault.New(fault.Invalid, "path: the application could read it as a path of another route")
		}
	}
	serves := func(id string) bool {
		node := view.Keyring.Nodes[id]
		return node != nil && node.Trusted() && view.Selects(node, route)
	}
	if via := r.Caller.Via; !serves(g.cfg.Node) || via != nil && !serves(via.ID) {
		return route, ErrNotServed
	}
	return route, nil
}

// Rematch returns the version of r.Route in another view. It returns nil if the request no longer matches
// that route, or if the route's gateway has changed.
func (g *Gate) Rematch(view *state.View, r *Request) *resource.Route {
	route, err := g.Match(view, r)
	if err != nil || view.Problem != nil || route.Name != r.Route.Name || route.Gateway() != r.Route.Gateway() {
		return nil
	}
	return route
}
