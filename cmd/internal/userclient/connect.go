package userclient

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// Application identifies a TCP application and the credential used to connect to it.
type Application struct {
	Host, Port string // the route's host name, and the port of its upstreams
	// Token returns a service's token, and is called for each connection. If it is nil, the signed-in user
	// connects.
	Token func() (string, error)
	// Gateways lists the gateway schemes, such as "ssh, postgres", for which the caller guarantees that other
	// users of this computer cannot use the connection. Nodes refuse a gateway route whose scheme is not
	// listed, because such a connection needs no password.
	Gateways string
}

// String returns HOST:PORT, or HOST while the port is unknown.
func (a Application) String() string {
	return strings.TrimSuffix(net.JoinHostPort(a.Host, a.Port), ":")
}

// CheckLogin returns an error if no user is signed in. It does not contact the mesh.
func CheckLogin() error { return read(signInFile, &signIn{}) }

// Ports returns the ports of to.Host that the caller may connect to. On success, there is at least one.
func (c Client) Ports(ctx context.Context, to Application) ([]string, error) {
	at, header, err := c.credential(ctx, to)
	if err != nil {
		return nil, err
	}
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+at+resource.TunnelPrefix, http.NoBody)
	if err != nil {
		return nil, fault.New(fault.Invalid, "ask %s: %w", at, err)
	}
	r.Header = header
	r.Header.Set(tunnel.HeaderGateways, tunnel.WhichGateway)

	var found tunnel.Ports
	if err := c.do(r, &found); err != nil {
		return nil, err
	}
	if len(found.Ports) == 0 || slices.ContainsFunc(found.Ports, func(port string) bool {
		_, err := strconv.ParseUint(port, 10, 16)
		return err != nil
	}) {
		return nil, fault.New(fault.Invalid, "%s did not respond like an iapmesh node", at)
	}
	return found.Ports, nil
}

// Connection is an open tunnel that has carried no data yet.
type Connection struct {
	to     Application
	ws     *websocket.Conn
	onNote func(line string)
}

// Run tunnels conn to the application until both sides have finished sending.
func (c *Connection) Run(ctx context.Context, conn tunnel.Conn) error {
	defer context.AfterFunc(ctx, func() { _ = c.ws.CloseNow() })()

	t := tunnel.Tunnel{WebSocket: c.ws, Conn: conn, OnNote: c.onNote}
	err := t.Run()
	switch conn.(type) {
	case *net.TCPConn, tunnel.Guarded:
		if !errors.Is(err, tunnel.ErrLost) {
			return nil // it is normal for a local client to drop its connection
		}
	}
	if err == nil {
		return nil
	}
	return closeError(c.to, err)
}

// Open opens a tunnel to a TCP application. The caller must run it.
func (c Client) Open(ctx context.Context, to Application) (*Connection, error) {
	at, header, err := c.credential(ctx, to)
	if err != nil {
		return nil, err
	}

	if to.Gateways != "" {
		header.Set(tunnel.HeaderGateways, to.Gateways)
	}

	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	client := c.httpClient()
	defer client.CloseIdleConnections()
	upgrading := *client
	upgrading.Transport = tunnel.Transport{RoundTripper: client.Transport}
	//nolint:bodyclose // Dial closes it
	ws, resp, err := websocket.Dial(ctx, "https://"+at+resource.TunnelPrefix+to.Port,
		&websocket.DialOptions{HTTPClient: &upgrading, HTTPHeader: header})
	if err == nil {
		return &Connection{to, ws, c.OnNote}, nil
	}

	if resp != nil {
		if code := resp.Header.Get(page.ResponseHeader); code == "" || code == "tcp_only" {
			return nil, fault.New(fault.Unavailable, "%s: an intermediate proxy is blocking WebSockets (%s)", to,
				resp.Status)
		}
		return nil, responseError(to.String(), resp)
	}
	return nil, fault.New(fault.Unavailable, "connect to %s: %w", at, c.explain(err))
}

// credential returns the HTTPS address of an application, and the header that authenticates the caller there.
func (c Client) credential(ctx context.Context, to Application) (at string, _ http.Header, _ error) {
	var in signIn
	err := read(signInFile, &in)
	at = in.address(to.Host)

	if to.Token != nil {
		token, err := to.Token()
		return at, http.Header{"Authorization": {"Bearer " + token}}, err
	}
	if err != nil {
		return at, nil, err
	}
	header, err := c.asBrowser(ctx, in, at, to.Host)
	return at, header, err
}

// asBrowser returns the cookies that a browser would send: a session token, and the secret that the node uses
// to renew the session while the connection is open.
func (c Client) asBrowser(ctx context.Context, in signIn, at, host string) (http.Header, error) {
	t, err := c.token(ctx, in, at)
	if err != nil {
		return nil, err
	}
	return c.cookies(in, host, t.Token)
}

// cookies returns a header with the session's cookies for a host. The token may be empty.
func (c Client) cookies(in signIn, host, token string) (http.Header, error) {
	secret, err := c.secret(in, host)
	if err != nil {
		return nil, err
	}
	r := http.Request{Header: http.Header{}}
	if token != "" {
		session.AddCookie(&r, token)
	}
	r.AddCookie(&http.Cookie{Name: session.RenewalCookie, Value: in.Session + "." + secret})
	return r.Header, nil
}

// responseError converts a node's error response (RFC 9457 problem details) to an error.
func responseError(name string, resp *http.Response) error {
	var problem struct{ Title, Detail string }
	body, err := io.ReadAll(io.LimitReader(resp.Body, maxAnswer))
	if err == nil {
		err = json.Unmarshal(body, &problem)
	}
	if err != nil || resp.Header.Get(page.ResponseHeader) == "" {
		return fault.New(fault.Unavailable, "%s: the response (%s) did not come from an iapmesh node", name,
			resp.Status)
	}
	kind := fault.Denied
	switch {
	case resp.StatusCode == http.StatusUnauthorized, resp.Header.Get(page.ResponseHeader) == "session_ended":
		kind = fault.Unauthenticated
	case resp.StatusCode == http.StatusNotFound:
		kind = fault.NotFound
	case resp.StatusCode >= http.StatusInternalServerError:
		kind = fault.Unavailable
	}

	text := problem.Title
	if problem.Detail != "" {
		text += ". " + strings.TrimSuffix(problem.Detail, ".")
	}
	err = fault.New(kind, "%s: %s. Request %s", name, text, resp.Header.Get("X-Request-Id"))
	return withRetryAfter(err, resp)
}

// closeError returns an error that explains why a connection ended early. A node sends the reason in the
// WebSocket Close frame.
func closeError(application Application, err error) error {
	var end websocket.CloseError
	switch {
	case websocket.CloseStatus(err) == websocket.StatusGoingAway:
		return fault.New(fault.Unavailable, "%s: connection closed because a proxy has shut down: connect again",
			application)
	case errors.As(err, &end):
	case errors.Is(err, tunnel.ErrLost):
		return fault.New(fault.Unavailable, "%s: the connection to the mesh was lost: connect again", application)
	default:
		return fault.New(fault.Unavailable, "%s: %w", application, err)
	}

	switch end.Reason {
	case tunnel.Broken:
		return fault.New(fault.Unavailable, "%s: the application dropped the connection", application)
	case "session_ended":
		return fault.New(fault.Unauthenticated, "%s: connection closed because your session has ended",
			application)
	case "denied":
		return fault.New(fault.Denied, "%s: connection closed because you no longer have access", application)
	}
	return fault.New(fault.Unavailable, "%s: the node closed the connection: %s", application,
		cmp.Or(end.Reason, end.Code.String()))
}
