package proxy

import (
	"context"
	"net"
	"net/http"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/internal/gateway/probe"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/upstream"
)

// A route may speak a protocol on top of HTTP. All that is special about one is in its own file, such as
// mcp.go. The other files know it only by this one (docs/adding-a-protocol.md).

// protocolKind is what is the same for all requests of a protocol.
type protocolKind struct {
	name string
	rules
	// begin is called when the route is found, before the request's credential. It returns a protocol also with
	// an error, which the client is told as a bad request.
	begin func(*exchange) (protocol, error)
	// probe checks the mesh's own login at the server. Nil: there is none.
	probe func(*Proxy, context.Context, *probe.Trial) error
	// connect completes how this node connects to an upstream of the route. It may be nil.
	connect func(*Proxy, *resource.Route, *upstream.Config)
	// sessions says that a client's requests must stay with one server.
	sessions bool
}

// kindOf returns the protocol of a route. To HTTP, a tunnel is a plain request.
func kindOf(r *resource.Route) protocolKind {
	switch {
	case r.Kubernetes != nil:
		return kubernetesKind()
	case r.MCP != nil:
		return mcpKind()
	}
	return plainKind()
}

// rules are what a protocol permits. Each field permits something, so the zero value is the strictest.
type rules struct {
	cookies       bool // a session in a cookie counts, and a browser without one is sent to sign in
	ingress       bool // an ingress may ask about a request and forward it, so that no node reads it
	otherOrigins  bool // without cross_origin, pages of other origins may send all but WebSockets
	otherSockets  bool // and WebSockets, too, with a credential that no browser adds by itself
	authorization bool // the server gets the client's Authorization header, unless it has a token of the mesh
	impersonation bool // the server gets the client's Impersonate-* headers, unless the route names one
	assertion     bool // the server gets the assertion and the claim headers
	unauthorized  bool // the client gets the server's 401. Otherwise it is about the mesh's own login
	outlivesToken bool // a request that is no stream lasts while the sign-in holds, without a renewal secret
	unlimited     bool // a request that is no tunnel has no quota, so its caller may have any number
}

// protocol is the part of one request that its protocol does. The methods are in the order of their calls.
type protocol interface {
	// read completes the request for the gate, when its caller is known. It answers nothing.
	read(x *exchange)
	// check is part of gate.Protocol.Check, so other goroutines call it, too. An error denies the request. If it
	// is a *refusal, the client gets that answer.
	check(x *exchange) error
	// request completes the request to the server.
	request(x *exchange, out *http.Request)
	// response gets the head of a response before the client does. It may be that of another node.
	response(x *exchange, res *http.Response) error
	// refuse writes an answer of the mesh as the protocol's clients need it, and reports whether it has. If not,
	// it may have set headers, such as the challenge of a 401.
	refuse(x *exchange, a answer) bool
	// close is called before the outcome is recorded.
	close(x *exchange)
}

// releaser is a protocol with a step between the decision and the server.
type releaser interface {
	// release returns nil if the server may get the request.
	release(x *exchange) error
}

// finisher is a protocol that can say in a response that has begun why the mesh ends it.
type finisher interface {
	// finish writes the end of the response, and reports whether it has. If not, the response is cut.
	finish(x *exchange, a answer) bool
}

// upgrader is a protocol that has connections other than WebSockets.
type upgrader interface {
	// upgrades reports whether the request may switch to what its only Upgrade header names.
	upgrades() bool
}

// withTerminal is a protocol whose connections can lead to the terminal of a user.
type withTerminal interface {
	// terminal takes the user's connection, the headers with which the server has accepted it, and what the user
	// has sent so far. It returns nil if there is no terminal.
	terminal(x *exchange, user net.Conn, accepted http.Header, early []byte) terminal
}

// terminal takes the place of a user's connection.
type terminal interface {
	net.Conn
	// Say shows the user a line.
	Say(line string)
}

// upgrades reports whether the request asks for a WebSocket, or for a connection of its protocol.
func (x *exchange) upgrades() bool {
	if len(x.in.Header["Upgrade"]) != 1 {
		return false
	}
	own, ok := x.protocol.(upgrader)
	return opensWebSocket(x.in) || ok && own.upgrades()
}

// ownCredential is a protocol whose clients send a user's credential in a form of their own.
type ownCredential interface {
	// token returns the session token in a credential.
	token(credential string) string
	// withRenewal returns the request with the cookie by which its session is renewed.
	withRenewal(in *http.Request) *http.Request
	// advice is a sentence that tells the user how the client gets a credential.
	advice(x *exchange) string
}

// refusal is an error of protocol.check or protocol.response that has its own answer, whose err is set.
type refusal struct{ answer }

func (r *refusal) Error() string { return r.err.Error() }
func (r *refusal) Unwrap() error { return r.err }

var errOtherProtocol = fault.New(fault.Denied, "the route has another protocol than when the request began")

// sameProtocol reports whether a request that was read for one route was read rightly for the other.
func sameProtocol(a, b *resource.Route) bool { return a == b || kindOf(a).name == kindOf(b).name }

// plainHTTP is the protocol of all other routes, and of a request whose route is not known yet. It has no
// size, so it costs no allocation.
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
