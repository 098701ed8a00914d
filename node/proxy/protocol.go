package proxy

import (
	"context"
	"net"
	"net/http"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/node/resource"
)

// A route may speak a protocol on top of HTTP. All code specific to a protocol lives in its own file, such as
// mcp.go. The rest of the package uses protocols only through the interfaces in this file
// (docs/contributing/adding-a-protocol.md).

// protocolKind holds the properties that all requests of a protocol share.
type protocolKind struct {
	name string
	rules
	// begin is called once the route is known, before the request is authenticated. It must return a protocol
	// even if it returns an error. The error is sent to the client as a bad request.
	begin func(*exchange) (protocol, error)
	// unread replaces begin for a request that is refused for its path, and only has to be authenticated. It
	// is nil unless the protocol is an ownCredential.
	unread func() protocol
	// probe checks the mesh's own login to the server. It is nil if the mesh does not log in.
	probe func(*Proxy, context.Context, *probe.Trial) error
	// connect adjusts the configuration with which this node connects to one of the route's upstreams. It may
	// be nil.
	connect func(*Proxy, *resource.Route, *upstream.Config)
	// sessions indicates that all of a client's requests must go to the same server.
	sessions bool
}

// kindOf returns the protocol of a route. A tunnel counts as a plain HTTP request.
func kindOf(r *resource.Route) protocolKind {
	switch {
	case r.Kubernetes != nil:
		return kubernetesKind()
	case r.MCP != nil:
		return mcpKind()
	}
	return plainKind()
}

// rules lists what a protocol permits. Each field grants a permission, so the zero value is the strictest.
type rules struct {
	cookies      bool // session cookies are accepted, and a browser without one is sent to sign in
	ingress      bool // an ingress may check a request and forward it itself, so no node reads it
	otherOrigins bool // without cross_origin, other origins may send anything except WebSockets
	// Other origins may also open WebSockets, with a credential that browsers do not add automatically.
	otherSockets  bool
	authorization bool // the client's Authorization header is forwarded, unless it holds a mesh token
	impersonation bool // the client's Impersonate-* headers are forwarded, unless the route names one
	assertion     bool // the server receives the assertion and the claim headers
	unauthorized  bool // the server's 401 is forwarded; otherwise it means that the mesh's login failed
	// outlivesToken lets a request that is not a stream continue after its token expires, for as long as the
	// sign-in lasts, even without a renewal secret.
	outlivesToken bool
	unlimited     bool // only tunnels count against the quota; other requests are unlimited
}

// protocol is the protocol-specific part of handling one request. Its methods are listed in the order in
// which they are called.
type protocol interface {
	// read adds protocol-specific details, such as the MCP tool being called, to the request that the gate
	// will authorize. It is called once the caller is known, and must not write a response.
	read(x *exchange)
	// check is called from gate.Protocol.Check, and thus also from other goroutines. An error denies the
	// request. If the error is a *refusal, the client receives its answer.
	check(x *exchange) error
	// request finalizes the outgoing request to the server.
	request(x *exchange, out *http.Request)
	// response processes the response headers before they are sent to the client. The response may come from
	// another node.
	response(x *exchange, res *http.Response) error
	// refuse writes a in the format that the protocol's clients need, and reports whether it did. Even if it
	// returns false, it may have set headers, such as the challenge of a 401.
	refuse(x *exchange, a answer) bool
	// close is called before the outcome is recorded.
	close(x *exchange)
}

// releaser is a protocol that has an extra step after authorization, before the request is forwarded.
type releaser interface {
	// release returns nil if the request may be sent to the server.
	release(x *exchange) error
}

// finisher is a protocol that can explain, in a response that has already started, why the mesh is ending it.
type finisher interface {
	// finish writes the end of the response and reports whether it did. If it returns false, the response is
	// aborted.
	finish(x *exchange, a answer) bool
}

// upgrader is a protocol that supports connection upgrades other than WebSocket.
type upgrader interface {
	// upgrades reports whether the request may switch to the protocol in its single Upgrade header.
	upgrades() bool
}

// withTerminal is a protocol whose connections can carry a user's terminal session.
type withTerminal interface {
	// terminal wraps the user's connection, given the headers of the server's upgrade response and the bytes
	// that the user has already sent. It returns nil if the connection carries no terminal.
	terminal(x *exchange, user net.Conn, accepted http.Header, early []byte) terminal
}

// terminal wraps a user's connection so that the proxy can print messages to it.
type terminal interface {
	net.Conn
	// Say prints a line on the user's terminal.
	Say(line string)
}

// upgrades reports whether the request asks for an upgrade to WebSocket, or for another upgrade that its
// protocol supports.
func (x *exchange) upgrades() bool {
	if len(x.in.Header["Upgrade"]) != 1 {
		return false
	}
	own, ok := x.protocol.(upgrader)
	return opensWebSocket(x.in) || ok && own.upgrades()
}

// ownCredential is a protocol whose clients send a user's credential in a custom format.
type ownCredential interface {
	// token returns the session token in a credential.
	token(credential string) string
	// withRenewal returns a copy of the request that has the session's renewal cookie.
	withRenewal(in *http.Request) *http.Request
	// advice returns a sentence that tells the user how to obtain a credential for the client.
	advice(x *exchange) string
}

// refusal is an error from protocol.check or protocol.response that carries the answer to send. The answer's
// err field must be set.
type refusal struct{ answer }

func (r *refusal) Error() string { return r.err.Error() }
func (r *refusal) Unwrap() error { return r.err }

var errOtherProtocol = fault.New(fault.Denied, "the route has another protocol than when the request began")

// sameProtocol reports whether two routes use the same protocol, so that a request parsed for one is also
// valid for the other.
func sameProtocol(a, b *resource.Route) bool { return a == b || kindOf(a).name == kindOf(b).name }

// plainHTTP is the protocol of ordinary routes, and of a request whose route is not known yet. It has zero
// size, so using it does not allocate.
type plainHTTP struct{}

func plainKind() protocolKind {
	return protocolKind{
		name: "http",
		rules: rules{cookies: true, ingress: true, otherOrigins: true, authorization: true, impersonation: true,
			assertion: true, unauthorized: true, unlimited: true},
		begin: func(*exchange) (protocol, error) { return plainHTTP{}, nil },
	}
}

func (plainHTTP) read(*exchange)                           {}
func (plainHTTP) check(*exchange) error                    { return nil }
func (plainHTTP) request(*exchange, *http.Request)         {}
func (plainHTTP) response(*exchange, *http.Response) error { return nil }
func (plainHTTP) refuse(*exchange, answer) bool            { return false }
func (plainHTTP) close(*exchange)                          {}
