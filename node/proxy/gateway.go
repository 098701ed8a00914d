package proxy

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysql"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/postgres"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

// On a route with an ssh://, postgres:// or mysql:// upstream, the tunnel terminates at a gateway instead of
// the application. The gateway runs in the node that connects to the application
// (docs/decisions/0061-tcp-uses-a-websocket-tunnel.md).

// newGateways returns the gateways, keyed by upstream URL scheme.
func (p *Proxy) newGateways() map[string]gateway.Func {
	p.mysql = &mysql.Gateway{AskOthers: p.killAtOthers}
	p.postgres = &postgres.Gateway{AskOthers: p.cancelAtOthers}
	return map[string]gateway.Func{
		resource.SchemeMySQL:    p.mysql.Serve,
		resource.SchemePostgres: p.postgres.Serve,
		resource.SchemeSSH:      p.serveSSH,
	}
}

// gatewayProbe is like probeOf, but for a route with a gateway.
func (p *Proxy) gatewayProbe(r *resource.Route) probe.Func {
	switch {
	case r.SSH != nil:
		return p.probeSSH
	case r.Postgres != nil:
		return postgres.Probe
	case r.MySQL != nil:
		return p.mysql.Probe
	}
	return nil
}

var (
	noGateway = answer{status: http.StatusNotImplemented, code: "no_gateway", title: "Not served here",
		text: "This node does not support this application's protocol.", own: ownOnRoute}
	oldClient = answer{status: http.StatusForbidden, code: "old_client",
		title: "This application needs a newer command line",
		text: "Restart iapmesh connect, because the application may have changed. If that does not help, " +
			"upgrade iapmesh on this computer."}
)

// Grace periods during which the user's connection stays open after access has ended, so that a gateway can
// report the reason.
const (
	gatewayGrace = 5 * time.Second        // on the gateway's node, where the application is already disconnected
	relayGrace   = 500 * time.Millisecond // on a relaying node
)

// whenOver calls f when the exchange's context is canceled. On a route with a gateway, it waits for a grace
// period first.
func (x *exchange) whenOver(f func()) (stop func() bool) {
	if x.req.Route == nil || x.req.Route.Gateway() == "" {
		return context.AfterFunc(x.ctx, f)
	}
	grace := gatewayGrace
	if x.goesToNode() {
		grace = relayGrace
	}
	return context.AfterFunc(x.ctx, func() { time.AfterFunc(grace, f) })
}

// runGateway connects the tunnel to a gateway, and returns when both have finished.
func (x *exchange) runGateway(serve gateway.Func, t *tunnel.Tunnel, server net.Conn) {
	client, outer := tunnel.Pipe()
	s := x.stream(client, server)
	s.Idle = x.permit.WatchIdle()
	s.Tell = t.Note
	defer x.warnStream(s)()
	interrupt := interrupter(s)
	closeServer := serverCloser(s, interrupt)
	cut := func() {
		outer.Close()
		closeServer()
	}

	var err error
	returned := make(chan struct{})
	t.Conn, t.Lost = gatewayEnd{outer, closeServer, x.permit, func() error { <-returned; return err }}, cut
	defer context.AfterFunc(x.ctx, interrupt)()
	defer x.whenOver(cut)()
	var running sync.WaitGroup
	running.Go(func() { _ = t.Run() }) // the gateway's error is more informative
	defer running.Wait()
	defer client.Close()
	defer server.Close()
	defer close(returned)

	login := watchLogin(s, x.permit.LoggedIn)
	if err = serve(s); err != nil {
		x.outcome.Reason = err.Error()
	}
	x.loginResult = login.result(err)
}

// interrupter sets s.OnInterrupt. The returned function calls the gateway's handler, or closes the server's
// connection if the gateway has none.
func interrupter(s *gateway.Stream) func() {
	var handler atomic.Pointer[func()]
	s.OnInterrupt = func(f func()) { handler.Store(&f) }
	s.OnInterrupt(func() { s.Server.Close() })

	return func() { (*handler.Load())() }
}

// serverCloser returns a function that closes the server connection when the user disconnects. MySQL blocks
// an address after 100 aborted handshakes, so if the login is not complete, the MySQL gateway gets time to
// finish the handshake.
func serverCloser(s *gateway.Stream, interrupt func()) func() {
	if s.Route.MySQL == nil {
		return interrupt
	}

	var loggedIn atomic.Bool
	s.OnLogin = func(_ string, worked bool, _ probe.Risk) { loggedIn.Store(worked) }
	return func() {
		if loggedIn.Load() {
			s.Server.Close()
		} else {
			time.AfterFunc(gatewayGrace, func() { s.Server.Close() })
		}
	}
}

// finishHandshake runs the MySQL gateway when the user's tunnel failed to open, so that the server does not
// see an aborted handshake. See serverCloser.
func (x *exchange) finishHandshake(serve gateway.Func, server net.Conn) {
	if x.req.Route.MySQL == nil {
		return
	}

	client, outer := tunnel.Pipe()
	outer.Close()
	defer client.Close()
	_ = serve(x.stream(client, server)) // the only possible error is that the user is gone
}

// gatewayEnd is the tunnel's end of the pipe to a gateway.
type gatewayEnd struct {
	tunnel.Conn
	closeServer func()
	permit      *gate.Permit
	result      func() error // waits for the gateway and returns its error
}

// Close closes the pipe and unblocks a gateway that is waiting for its server. Otherwise Read, and with it
// the tunnel, would block too.
func (e gatewayEnd) Close() error {
	e.closeServer()
	return e.Conn.Close()
}

// Read reads from the gateway. After the gateway's last bytes, it returns an error that tells the tunnel
// which close reason to send.
func (e gatewayEnd) Read(b []byte) (int, error) {
	n, err := e.Conn.Read(b)
	if err == nil {
		return n, nil
	}
	var result error
	if e.permit.Err() == nil {
		result = e.result()
	}
	if cause := e.permit.Err(); cause != nil {
		err = &tunnel.Ended{Code: websocket.StatusCode(closeCode(cause)), Reason: closeReason(cause)}
	} else if notice, ok := errors.AsType[*gateway.Notice](result); ok {
		err = &tunnel.Ended{Code: websocket.StatusInternalError, Reason: fmt.Sprintf("%.120s", notice.Text)}
	}
	return n, err
}

// Write discards data once the gateway has stopped reading. Returning an error would cut off data that is
// still in flight to the user.
func (e gatewayEnd) Write(b []byte) (int, error) {
	n, err := e.Conn.Write(b)
	if errors.Is(err, io.ErrClosedPipe) {
		return len(b), nil
	}
	return n, err
}

func (x *exchange) stream(client, server net.Conn) *gateway.Stream {
	s := &gateway.Stream{
		Permit: x.permit, Client: client, Server: server, Route: x.req.Route,
		Dial: x.upstream.Dial, RequestID: x.req.ID, Secret: x.p.regionSecret, Refusal: x.refusalLine,
		Logins: x.p.logins, Login: x.login(""), Quota: x.quota,
		LeftRunning: x.permit.LeftRunning,
	}

	if x.req.Route.IsFleet() {
		// The gate has already refused unknown servers.
		s.Upstream, _ = x.req.View.Config.Server(x.req.Route, x.req.Host)
		s.Logins = nil
		s.OnLogin = func(account string, worked bool, risk probe.Risk) {
			x.p.observeFleetLogin(x.req.Route.Name, serverLogin{policy.ServerOf(x.req.Host), account}, worked, risk)
		}
	} else {
		s.Upstream = x.p.upstreamNamed(x.req.Route, x.upstream.Name)
	}

	if !s.Upstream.Plaintext {
		s.TLS = x.upstream.StartTLS()
	}

	if who := x.req.Caller.Session; who != nil {
		s.User, s.Subject = x.claim("user"), who.Identity.Subject
	}
	return s
}

// upstreamNamed returns the upstream of r with the given name. It takes the region into account, because
// regions may have different servers at the same address.
func (p *Proxy) upstreamNamed(r *resource.Route, name string) resource.Upstream {
	for _, u := range r.Upstreams {
		if upstreamName(u.URL) == name && (u.Region == "" || u.Region == p.cfg.Region) {
			return u
		}
	}
	return resource.Upstream{}
}

var errNoSecret = fault.New(fault.Unavailable, "cannot read a secret")

// regionSecret implements gateway.Stream.Secret.
func (p *Proxy) regionSecret(name string) (string, error) {
	at := p.cfg.Views.Load().Keyring
	group := at.GroupOfUserSecret(p.cfg.Node, name)
	if group == keyring.GroupProxies {
		return "", fmt.Errorf("%w: %s is not set for region %s", errNoSecret, name, p.cfg.Region)
	}
	plain, err := p.cfg.Secrets.Open(at, group, keyring.UserSecret(name))
	if err != nil {
		return "", fmt.Errorf("%w: %s: %w", errNoSecret, name, err)
	}
	return usertext.SecretLine(plain), nil
}

// refusalLine implements gateway.Stream.Refusal.
func (x *exchange) refusalLine(err error) string {
	text, cause := "The application cannot be reached, or has closed the connection.", x.permit.Err()
	denial, _ := errors.AsType[*gate.Denial](err)
	byAdministrator, _ := errors.AsType[*gate.EndedError](cause)

	switch {
	case byAdministrator != nil:
		text = "An administrator has ended the connection: " + byAdministrator.Reason
	case gateway.IsIdleTimeout(cause):
		text = "The connection was " + cause.Error() + ". Connect again."
	case errors.Is(err, gate.ErrNoDatabase):
		text = "This route does not open that database." + x.databaseAdvice()
	case x.remedy(denial) != "":
		text = "You may not use this account. " + x.remedy(denial)
	case errors.Is(err, gate.ErrNotRecorded):
		text = notRecorded.text
	case errors.Is(err, gate.ErrStaleGroups):
		text = staleGroupsAdvice + shell.Quote(x.in.Host)
	case errors.Is(err, gate.ErrStale), errors.Is(cause, gate.ErrStale):
		text = stale.text
	case denial != nil && denial.UnknownAddress:
		text = "You may not use this account. " + unknownAddressText
	case denial != nil, cause == nil && errors.Is(err, gate.ErrDenied):
		text = "You may not use this account. To get access, ask " +
			strings.TrimRight(x.req.View.Config.ContactOf(x.req.Route), ". ") + "."
		if who := x.req.Caller.Session; who != nil && who.Identity.Provider() != identity.ServiceProvider {
			text += " To list your accounts, run: iapmesh get applications"
		}
	case errors.Is(cause, errStopping):
		text = "The connection was closed because the node is stopping. Connect again."
	case cause != nil && fault.Is(cause, fault.Unauthenticated):
		text = "The connection was closed because your session has ended."
	case cause != nil && fault.Is(cause, fault.Denied) && !x.sshRouteChanged():
		text = "The connection was closed because you no longer have access."
	case cause != nil:
		text = "The connection was closed because the route or the node has changed. Connect again."
	case errors.Is(err, gate.ErrTooManyConnections):
		text = tooManyConnections.title + ". " + tooManyConnections.text
	case errors.Is(err, gate.ErrTooManyBytes):
		text = tooManyBytes.title + ". " + tooManyBytes.text
	case errors.Is(err, errNoSecret):
		text = noSecret.text
	case errors.Is(err, gateway.ErrSetup):
		text = "The mesh cannot log in to the server. This is a configuration problem, not a problem with your " +
			"sign-in. Contact " + strings.TrimRight(x.req.View.Config.ContactOf(x.req.Route), ". ") + "."
	}
	return "iapmesh: " + text + " (request " + x.req.ID + ")"
}

// databaseAdvice names the databases that the route opens now, for a user who may use the account.
func (x *exchange) databaseAdvice() string {
	const maxNamed = 10

	route := x.p.cfg.Views.Load().Config.Route(x.req.Route.Name)
	if route == nil || route.Postgres == nil || len(route.Postgres.Databases) == 0 {
		return ""
	}
	return " Specify one of its databases: " + phrase.Some(route.Postgres.Databases, maxNamed) + "."
}
