package proxy

import (
	"bytes"
	"context"
	"crypto/tls"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"strings"
	"sync"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/drain"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/internal/inflow"
	"github.com/iapmesh/iapmesh/node/proxy/internal/peerpool"
	"github.com/iapmesh/iapmesh/node/proxy/nat/entrance"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/node/resource"
)

// An application that is reachable only from its own region is still served from every region (decision
// 0041). The node that the user connects to authorizes the request, and relays it as received to a proxy in
// the application's region. That proxy authenticates and authorizes it again, and forwards it to the
// application.

// headerRelay carries the request ID and the client's address from one node to another. It is trusted only
// from a proxy. In a response, it holds a peerpool.Refusal, or only the code of an answer if no application
// received the request.
const headerRelay = peerpool.HeaderRelay

// group returns the upstreams to which the request may be sent.
func (x *exchange) group() *upstream.Group {
	if x.pinned != nil {
		return x.pinned
	}
	if x.serverGroup != nil {
		return x.serverGroup
	}
	if x.localOnly {
		return x.route.local
	}
	return x.route.upstreams
}

// nodeSender sends requests to proxies of other regions.
type nodeSender struct {
	dial func(context.Context, string) (net.Conn, error)
}

func (n nodeSender) Dial(ctx context.Context, id string) (net.Conn, error) { return n.dial(ctx, id) }

func (nodeSender) Send(r *http.Request, transport http.RoundTripper) (*http.Response, error) {
	replayable := upstream.Replayable(r)
	if replayable && r.Body != nil {
		body, err := io.ReadAll(r.Body)
		if err != nil {
			return nil, err
		}
		getBody := func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(body)), nil }
		r.Body, _ = getBody()
		// GetBody lets net/http resend the request if the other node closes the connection.
		r.GetBody = getBody
		defer func() { r.Body, _ = getBody() }() // rewind for the next upstream
	}

	res, err := transport.RoundTrip(exchangeOf(r.Context()).forNode(r))
	if err != nil {
		return nil, err
	}

	if _, marked := peerpool.RefusalIn(res.Header); marked {
		return res, nil
	}
	if why := res.Header.Get(headerRelay); why != "" {
		res.Body.Close()
		err = fault.New(fault.Unavailable, "the node answered %.100q", why)
		if replayable {
			err = &upstream.DialError{Err: err}
		}
		return nil, err
	}

	markOldRefusal(res)
	return res, nil
}

// forNode converts a request for the application into a request for another node. The result is the request
// as the user sent it, plus the information that only this node has.
func (x *exchange) forNode(r *http.Request) *http.Request {
	out := r.WithContext(r.Context()) // shallow copy
	out.Host, out.Close = x.in.Host, false
	out.URL = &url.URL{Scheme: r.URL.Scheme, Host: r.URL.Host, RawQuery: x.in.URL.RawQuery,
		ForceQuery: x.in.URL.ForceQuery}
	setPath(out.URL, x.in.URL.Path, x.req.Path.Raw)

	h := endToEnd(x.in, x.upgrades(), 1)
	x.stripImpersonation(h)
	if x.program != nil { // the header may be hop-by-hop, but the other node must also verify the token
		h[x.program.Header] = x.in.Header[x.program.Header]
	}
	for _, name := range [...]string{"X-Forwarded-For", "Forwarded", headerHops} {
		if lines := x.in.Header[name]; len(lines) > 0 { // even if Connection lists it
			h[name] = lines
		}
	}
	if h["User-Agent"] == nil {
		h["User-Agent"] = []string{""} // otherwise net/http sends its default
	}

	relay := append(make([]string, 0, 4), x.req.ID+" "+x.in.RemoteAddr, x.plan.relayConfig)
	if x.passTrace(h) {
		relay = append(relay, relayTraces)
	}
	if upstream.Replayable(r) && upstream.HasNeighbor(r.Context()) {
		relay = append(relay, relayNeighbor)
	}
	h[headerRelay] = relay
	out.Header = h
	return out
}

type nodeKey struct{}

// nodeListener wraps the connections from other nodes. The wrapper also hides their encryption from net/http,
// which would otherwise accept HTTP/2 only after ALPN negotiation.
type nodeListener struct {
	net.Listener
	takes func(net.Conn) bool // returns true if it has taken over serving the connection
}

func (l nodeListener) Accept() (net.Conn, error) {
	for {
		c, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		if !l.takes(c) {
			return inflow.NewConn(c), nil
		}
	}
}

// RunForNodes is like Run, but serves the requests that other nodes relay. The connections from l are already
// encrypted. The sender function returns the proxy at the other end of a connection, or nil if that proxy is
// no longer trusted.
func (p *Proxy) RunForNodes(ctx context.Context, l net.Listener, sender func(net.Conn) *keyring.Node) error {
	var lingering sync.WaitGroup
	defer lingering.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	adopt := func(c net.Conn) bool {
		moving := entrance.Linger(c)
		if moving != nil {
			lingering.Go(func() { p.serveUntilMoved(ctx, c, moving, sender) })
		}
		return moving != nil
	}
	s := p.newNodeServer(sender)
	return p.serve(ctx, l, s, func(*drain.Server) error { return s.Serve(nodeListener{l, adopt}) })
}

func (p *Proxy) newNodeServer(sender func(net.Conn) *keyring.Node) *http.Server {
	s := &http.Server{
		Handler: http.HandlerFunc(p.serveNode), Protocols: new(http.Protocols),
		ConnContext: func(ctx context.Context, c net.Conn) context.Context {
			conn := c.(*inflow.Conn)
			return context.WithValue(conn.Context(ctx), nodeKey{}, sender(conn.Conn))
		},
		ReadHeaderTimeout: headWait,
		MaxHeaderBytes:    2 * maxHead, // the other node has already enforced maxHead
		ErrorLog:          slog.NewLogLogger(p.cfg.Logger.Handler(), slog.LevelDebug),
		// A stream that its application does not read ties up at most an eighth of the connection's window.
		HTTP2: &http.HTTP2Config{MaxReceiveBufferPerConnection: 4<<20 - 1, MaxReceiveBufferPerStream: 512 << 10,
			MaxReadFrameSize: 16 << 10, // the other node keeps a buffer of this size for each gRPC stream
		},
	}

	s.Protocols.SetHTTP1(true) // for WebSockets
	s.Protocols.SetUnencryptedHTTP2(true)
	overrideDefaults(s)
	return s
}

// serveNode serves a user's request that another node has relayed.
func (p *Proxy) serveNode(w http.ResponseWriter, r *http.Request) {
	from, _ := r.Context().Value(nodeKey{}).(*keyring.Node)
	if from != nil && p.tickets.Intercept(w, r, from.ID) {
		return
	}

	id, client, _ := strings.Cut(r.Header.Get(headerRelay), " ")
	if from == nil || len(id) != len(newID()) || strings.Trim(id, "0123456789abcdefABCDEF") != "" {
		http.Error(w, "only a trusted proxy of the mesh can send this request", http.StatusBadRequest)
		return
	}
	if from.Private {
		http.Error(w, "proxies do not accept requests from a private node", http.StatusForbidden)
		return
	}

	if r.URL.Path == cancelPath {
		p.serveCancel(w, r, from)
		return
	}

	relayedBy := parseSender(r.Header[headerRelay])
	if p.decline(w, relayedBy) {
		return
	}

	delete(r.Header, headerRelay)
	r.RemoteAddr = client            // policies deny the request if this is not a valid address
	r.TLS = new(tls.ConnectionState) // users can connect only over TLS
	req := gate.Request{ID: id, Caller: gate.Caller{Via: from}}
	p.answer(w, r, &exchange{req: req, sender: relayedBy, localOnly: true})
}

// isForNode reports whether another node may relay a request for one of the mesh's own paths. Nodes serve all
// other such paths themselves.
func isForNode(path string) bool { return strings.HasPrefix(path, resource.TunnelPrefix) }
