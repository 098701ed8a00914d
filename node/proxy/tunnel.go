package proxy

import (
	"bufio"
	"context"
	"errors"
	"net"
	"net/http"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/node/resource"
)

// A user's client reaches a TCP application through a WebSocket, as described in package node/proxy/tunnel.
// The configuration, policies and audit log treat the whole connection as one CONNECT request to the route's
// path (resource.TunnelPrefix). It is authorized and renewed like any other stream.

// wantsTunnel reports whether the request is a valid attempt to open a tunnel to a TCP application. If it
// returns false, it has written a response.
func (x *exchange) wantsTunnel() bool {
	port := x.req.Path.Clean[len(resource.TunnelPrefix):]
	r := x.req.View.Config.Match(x.req.Host, x.req.Path.Clean)
	asks := x.in.Header.Get(tunnel.HeaderGateways) == tunnel.WhichGateway
	switch {
	case x.req.Path.Raw == resource.TunnelPrefix && asks && !fromBrowser(x.in):
		return !x.listPorts()
	case x.req.Path.Raw != x.req.Path.Clean || r == nil || port == "" || r.TCPPort() != port:
		x.refuse(notFound)
	// Before it opens a local port, the client asks which gateway protocol, if any, the route uses.
	case asks:
		h := x.w.Header()
		x.mark(h)
		h.Set("Cache-Control", "no-store")
		h.Set(tunnel.HeaderGateways, r.Gateway())
		x.w.WriteHeader(http.StatusNoContent)
	case !opensWebSocket(x.in) || x.in.Method != http.MethodGet:
		x.refuse(tcpOnly)
	case fromBrowser(x.in): // web pages must not connect, even with the user's session
		x.refuse(notForPages)
	case r.Gateway() != "" && !lists(x.in.Header[tunnel.HeaderGateways], r.Gateway()):
		x.refuse(oldClient)
	default:
		x.req.Method = gate.MethodConnect
		return true
	}
	return false
}

func (x *exchange) isTunnel() bool { return x.req.Method == gate.MethodConnect }

// noRoute returns the answer for a URL that has no web application. It does not list the host's TCP ports,
// because unauthenticated clients also receive it.
func (x *exchange) noRoute() answer {
	if x.req.View.Config.HasRoute(x.req.Host, func(r *resource.Route) bool { return r.TCPPort() != "" }) {
		return tcpOnly
	}
	return x.unroutedMCP()
}

// connect tunnels between the client and the application until both have finished sending or the permit ends.
func (x *exchange) connect(ctx context.Context) {
	c, u, err := x.group().Dial(ctx, x.upstream)
	x.upstream, x.sent = u, err == nil && c != nil
	switch {
	case err != nil:
		x.unanswered(err)
		return
	case c == nil: // a node in another region makes the connection
		u.Done()
		x.relay(ctx)
		return
	}
	defer c.Close()
	x.slot.StartStream()

	scheme := x.req.Route.Gateway()
	serve := x.p.gateways[scheme]
	if scheme != "" && serve == nil {
		x.refuse(noGateway)
		return
	}

	x.mark(x.w.Header())
	ws, err := websocket.Accept(upgrading{&x.w}, x.in, nil)
	if err != nil {
		x.finishHandshake(serve, c)
		return // Accept has already written the response
	}

	tcp := c.(*net.TCPConn)
	t := tunnel.Tunnel{WebSocket: ws, Lost: func() {
		_ = tcp.SetLinger(0) // send a reset, so that the application does not mistake partial data for complete
		c.Close()
	}}

	if serve != nil {
		x.runGateway(serve, &t, c)
	} else {
		defer x.p.warnOfStop(t.Note)()
		t.Conn, t.Activity = tcp, x.permit.WatchIdle()
		if err := t.Run(); err != nil && !errors.Is(err, tunnel.ErrLost) && !errors.Is(err, net.ErrClosed) {
			x.outcome.Reason = "the application broke the connection: " + err.Error()
		}
	}

	x.w.received.Store(t.Received.Load())
	x.w.bytes.Store(t.Sent.Load())
}

// upgrading routes buffered WebSocket writes through the hijacked connection, which must track frame
// boundaries. Each frame takes one write.
type upgrading struct{ *writer }

func (w upgrading) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	c, rw, err := w.writer.Hijack()
	if err == nil {
		rw.Writer.Reset(tunnel.WholeFrames(c))
	}
	return c, rw, err
}
