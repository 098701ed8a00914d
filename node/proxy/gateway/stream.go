// Package gateway defines the interface between a node and the gateways for tunneled protocols. The gateways
// are in its subpackages.
//
// Invariants. Only the node that connects to the application runs a gateway. When access ends, the server's
// connection is closed immediately (but see Stream.OnInterrupt). The user's connection is closed at most a
// few seconds later, which leaves time to send the reason. Everything that a gateway has written reaches the
// user before the tunnel closes.
//
// Package node/proxy authenticates the user, and each gateway implements its own protocol.
package gateway

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

// Func is a gateway. It serves one stream, and returns when all its goroutines have exited. The error goes to
// the audit log. To inform the user, the gateway either sends its own message or returns a *Notice.
type Func func(*Stream) error

// Notice is an error that a gateway cannot report to the user within its protocol. "iapmesh connect" prints
// its Text.
type Notice struct {
	// Text is printed after "the node closed the connection: ". It must be ASCII and at most 120 bytes.
	Text string
	Err  error
}

func (n *Notice) Error() string { return n.Err.Error() }

func (n *Notice) Unwrap() error { return n.Err }

// ErrSetup is wrapped by the error for a login that failed because of the route's credential or trust
// settings.
var ErrSetup = errors.New("the mesh cannot log in at the server")

// ErrStalled ends a connection that makes no progress while Quota.MustWait is true. It is never modified.
var ErrStalled error = &Notice{Text: gate.ErrTooManyBytes.Error(), Err: gate.ErrTooManyBytes}

// Permit is the subset of gate.Permit that a gateway may use.
type Permit interface {
	Context() context.Context
	Err() error
	Authorize(policy.Operation) error
	RecordsContent() bool
	Record(...gate.Event) error
	Spend(bytes int) time.Duration
}

// IdleTimer enforces a route's idle_timeout.
type IdleTimer = gate.IdleTimer

// IsIdleTimeout reports whether an error from Permit means that the connection was idle for too long.
func IsIdleTimeout(err error) bool { return errors.As(err, new(*gate.IdleError)) }

// Stream is a user's connection through a gateway. The caller closes Client, Server, Permit and Quota.
type Stream struct {
	Permit Permit
	// Quota already accounts for the connection. The gateway must account for anything that it buffers beyond a
	// small, fixed amount.
	Quota *gate.Quota
	// Idle ends access unless the gateway reports activity. The login counts as activity, because it has its
	// own deadline. Keep-alives do not count.
	Idle *IdleTimer
	// Client is the unbuffered connection to the user's client. Write still works after Read has returned
	// io.EOF.
	Client net.Conn
	// Server is a new TCP connection to Upstream. It is closed when access ends or the user disconnects. If the
	// user disconnects during a MySQL handshake, the gateway first gets a few seconds to finish it.
	Server   net.Conn
	Route    *resource.Route // the route at the time the tunnel opened
	Upstream resource.Upstream
	TLS      *tls.Config // verifies Upstream, and must not be modified; nil for plaintext
	// Dial opens another connection to the address of Server. It works even after access has ended.
	Dial func(context.Context) (net.Conn, error)

	User      string // a one-line display name: the email address if there is one
	Subject   string // provider/id
	RequestID string

	// Secret returns a secret's value for this node's region, without a trailing newline. It never returns a
	// secret that all regions can decrypt.
	Secret func(name string) (string, error)
	// Refusal returns a one-line message for the user about ErrSetup or an error from Permit, Quota or Secret.
	// For any other error, the message says that the application is unreachable. It never includes the error's
	// text.
	Refusal func(error) string
	// Tell makes "iapmesh connect" print a line before it forwards the next write.
	Tell func(line string)
	// LeftRunning reports that the connection has ended, but its statement could not be canceled.
	LeftRunning func()
	// Warn calls notify with a line for a terminal, five minutes before access expires. It returns when ctx is
	// done or access ends. If nil, there are no warnings.
	Warn func(ctx context.Context, notify func(line string))

	// Logins, if not nil, is notified of the result of each login to the server. Login describes those logins,
	// except for the account.
	Logins *probe.Monitor
	Login  probe.Login
	// OnLogin, if not nil, is also notified of the result of each login, even for a personal account. risk is
	// meaningful only after a failure.
	OnLogin func(account string, worked bool, risk probe.Risk)

	// OnInterrupt makes the proxy call f instead of closing Server when access ends or the user disconnects. It
	// is for gateways that need the connection to cancel a statement. Once f is called, the gateway must stop
	// relaying, and close Server within seconds. OnInterrupt is nil in a probe.
	OnInterrupt func(f func())
}

// LoggedIn reports a successful login. See probe.Hints for the scope.
func (s *Stream) LoggedIn(account, scope string) {
	if s.OnLogin != nil {
		s.OnLogin(account, true, probe.Harmless)
	}
	if s.watches(account) {
		s.Logins.Worked(s.loginAs(account), scope)
	}
}

// LoginFailed reports a failed login, unless it failed because access has ended.
func (s *Stream) LoginFailed(account, scope string, risk probe.Risk) {
	if s.OnLogin != nil && s.Permit.Err() == nil {
		s.OnLogin(account, false, risk)
	}
	if s.watches(account) && s.Permit.Err() == nil {
		s.Logins.Failed(s.loginAs(account), scope, risk)
	}
}

// watches reports whether logins to an account are monitored. Personal accounts are not, because a probe must
// never log in as a person.
func (s *Stream) watches(account string) bool {
	return s.Logins != nil && s.Route.RefusesAccount(account) == ""
}

func (s *Stream) loginAs(account string) probe.Login {
	l := s.Login
	l.Account = account
	return l
}
