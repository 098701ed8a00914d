package proxy

import (
	"bufio"
	"context"
	"errors"
	"net"
	"net/http"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/internal/tunnel"
	"github.com/iapmesh/iapmesh/node/internal/gate"
	"github.com/iapmesh/iapmesh/node/resource"
)

// A user's program reaches a TCP application through a WebSocket, which package internal/tunnel describes. To
// the configuration, the policies and the audit log, the whole connection is one request: CONNECT to the path
// of the route (resource.TunnelPrefix). It is decided and renewed like every other stream.

// wantsTunnel checks a request to a TCP application; if it is none, it answers.
func (x *exchange) wantsTunnel() bool {
	port := x.req.Path.Clean[len(resource.TunnelPrefix):]
	r := x.req.View.Config.Match(x.req.Host, x.req.Path.Clean)
	switch {
	case x.req.Path.Raw != x.req.Path.Clean || r == nil || port == "" || r.TCPPort() != port:
		x.refuse(notFound)
	case x.in.Header.Get(tunnel.HeaderGateways) == tunnel.WhichGateway: // before the client opens a port
		h := x.w.Header()
		x.mark(h)
		h.Set("Cache-Control", "no-store")
		h.Set(tunnel.HeaderGateways, r.Gateway())
		x.w.WriteHeader(http.StatusNoContent)
	case !opensWebSocket(x.in) || x.in.Method != http.MethodGet:
		x.refuse(tcpOnly)
	case fromBrowser(x.in): // no page may connect, not even with the user's session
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

// noRoute is the answer where there is no web application. It does not say which ports there are, because
// strangers get it, too.
func (x *exchange) noRoute() answer {
	if x.req.View.Config.HasRoute(x.req.Host, func(r *resource.Route) bool { return r.TCPPort() != "" }) {
		return tcpOnly
	}
	return x.unroutedMCP()
}

// connect connects the client to the application, until both have sent everything or the permission ends.
func (x *exchange) connect(ctx context.Context) {
	c, u, err := x.group().Dial(ctx, x.upstream)
	x.upstream, x.sent = u, err == nil && c != nil
	switch {
	case err != nil:
		x.unanswered(err)
		return
	case c == nil: // a node of another region connects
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
		return // it has answered
	}
	tcp := c.(*net.TCPConn)
	t := tunnel.Tunnel{WebSocket: ws, Lost: func() {
		_ = tcp.SetLinger(0) // a reset, so that the application does not take a part for the whole
		c.Close()
	}}
	if serve != nil {
		x.runGateway(serve, &t, c)
	} else {
		t.Conn, t.Activity = tcp, x.permit.WatchIdle()
		if err := t.Run(); err != nil && !errors.Is(err, tunnel.ErrLost) && !errors.Is(err, net.ErrClosed) {
			x.outcome.Reason = "the application broke the connection: " + err.Error()
		}
	}
	x.w.received.Store(t.Received.Load())
	x.w.bytes.Store(t.Sent.Load())
}

// upgrading has what is written to a WebSocket pass through hijacked, which must know where its frames end.
type upgrading struct{ *writer }

func (w upgrading) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	c, rw, err := w.writer.Hijack()
	if err == nil {
		rw.Writer.Reset(c)
	}
	return c, rw, err
}
