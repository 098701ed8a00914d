package proxy

import (
	"cmp"
	"errors"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/service"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// refusePath refuses a request whose path is invalid, is not permitted by its route, or has no route. These
// checks precede authentication, so refusePath first identifies the caller for the audit record.
func (x *exchange) refusePath(a answer) {
	a.ofPath = true
	if route := cmp.Or(x.req.Route, x.nearestRoute()); route != nil {
		x.identifyAt(route)
	}
	x.refuse(a)
}

// routeAsSent returns the route that matches the request's path before it is cleaned, or nil.
func (x *exchange) routeAsSent() *resource.Route {
	return x.req.View.Config.Match(x.req.Host, target.AsSent(x.in.RequestURI))
}

// nearestRoute returns a route whose credentials a request without a route may carry. It returns nil if the
// host has no route.
func (x *exchange) nearestRoute() *resource.Route {
	route := x.routeAsSent()
	if route == nil {
		x.req.View.Config.HasRoute(x.req.Host, func(r *resource.Route) bool {
			route = r
			return true
		})
	}
	return route
}

// identifyAt sets the caller as if the request were for route. It grants nothing, and leaves the request's
// own route unchanged.
func (x *exchange) identifyAt(route *resource.Route) {
	own, plan, protocol := x.req.Route, x.route, x.protocol
	defer func() { x.req.Route, x.route, x.protocol, x.renewal = own, plan, protocol, nil }()

	x.setRoute(route)
	if x.route == nil {
		return
	}
	if unread := x.route.kind.unread; unread != nil {
		x.protocol = unread()
	}

	x.invalid = x.findProgram()
	if refused, ok := errors.AsType[*service.RefusedError](x.invalid); ok {
		x.req.Caller.Session, x.invalid = refused.Session, nil
	}
	if x.invalid != nil || x.program != nil || x.req.Caller.Session != nil {
		return
	}

	if token := session.ReadCookie(x.in); token != "" {
		x.invalid = x.verify(token)
	}
	if x.req.Caller.Session == nil {
		x.invalid = x.renew(x.invalid)
	}
}
