package proxy

import (
	"net/http"
	"slices"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
)

// listPorts answers "iapmesh connect HOST" with the host's ports that the caller may connect to. If there are
// none, it writes no response and returns false: the request then continues as a connection to one of the
// host's TCP routes, so that the caller gets the usual refusal, and the refusal is recorded.
func (x *exchange) listPorts() (answered bool) {
	var ports []string
	x.req.View.Config.HasRoute(x.req.Host, func(r *resource.Route) bool {
		if port := r.TCPPort(); port != "" && !slices.Contains(ports, port) {
			ports = append(ports, port)
		}
		return false // visit all of the host's routes
	})
	if len(ports) == 0 {
		x.refuse(notFound)
		return true
	}

	first := ports[0]
	ports = slices.DeleteFunc(ports, func(port string) bool { return !x.mayConnect(port) })
	if len(ports) == 0 {
		x.aimAtPort(first)
		return false
	}

	x.mark(x.w.Header())
	x.writeJSON(http.StatusOK, "application/json", tunnel.Ports{Ports: ports})
	return true
}

// aimAtPort turns the request into an unauthenticated connection to a port of its host.
func (x *exchange) aimAtPort(port string) {
	path := resource.TunnelPrefix + port
	x.req.Method, x.req.Path = gate.MethodConnect, target.Path{Raw: path, Clean: path}
	x.req.Caller.Session, x.req.Caller.Foreign, x.program = nil, nil, nil
}

// mayConnect reports whether the gate would admit the caller to a port. Each route accepts other credentials,
// so the caller is authenticated for each port.
func (x *exchange) mayConnect(port string) bool {
	x.aimAtPort(port)
	route, err := x.p.gate.Match(x.req.View, &x.req)
	if err != nil {
		return false
	}

	x.setRoute(route)
	if x.protocol, err = x.route.kind.begin(x); err == nil {
		err = x.findProgram()
	}
	if err == nil && x.req.Caller.Session == nil {
		err = x.authenticate()
	}
	if err != nil {
		return false
	}

	x.req.Protocol = x
	allowed, _ := x.p.gate.Preview(&x.req, x.req.Op)
	return allowed
}
