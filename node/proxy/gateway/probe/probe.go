// Package probe checks whether the mesh can log in to a route's upstream server. Each protocol provides a
// Func in its own package. A Monitor runs the probes, on request from doctor and after a user's login fails
// (docs/decisions/0056).
//
// A probe is sent only after its audit record is on disk. Only a failed probe raises a warning, never a
// user's failed login. Probes that a server may count as failed logins are rate limited, no matter who
// requests them.
//
// Routes, connections and secrets are provided by node/proxy.
package probe

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
)

// Func probes a server. It verifies the server's certificate or host key, logs in, and logs out without
// changing anything. It returns nil if the login is usable, and otherwise a *Failure, an *Unproved or
// ErrUnchanged. Any other error means that the probe failed before it could attempt a login. It must return
// promptly once ctx is done.
type Func func(context.Context, *Trial) error

// Trial is the input to a Func.
type Trial struct {
	Route     *resource.Route
	Upstream  resource.Upstream
	Account   string // empty if the protocol has no accounts
	RequestID string // request ID of the probe's audit record
	Hints

	// Dial, TLS and Secret are for tunneled protocols, and work as in gateway.Stream.
	Dial   func(context.Context) (net.Conn, error)
	TLS    *tls.Config
	Secret func(name string) (string, error)
	// SetSecret returns the CLI command that stores a secret where this proxy can read it.
	SetSecret func(name string) string

	// Send sends a request for protocols that use HTTP. It adds the upstream's address and the route's headers,
	// including the credential. If limit is 0, the response has no body.
	Send func(r *http.Request, limit int64) (*Response, error)
}

// Response is a server's response to Trial.Send.
type Response struct {
	Status int
	Header http.Header
	Body   []byte
	Risk   Risk // applies if Status is 401
	// SetSecrets lists the CLI commands that replace the secrets in the route's secret_headers.
	SetSecrets []string
}

// Hints holds information from earlier logins.
type Hints struct {
	// Worked and Failed are the scopes of the last successful and the last failed user login. Both values are
	// chosen by users. For PostgreSQL, the scope is the database name.
	Worked, Failed string
	// Refused lists the Failure.Challenge values of refused logins, and is non-empty while probes are paused.
	// The Func must then return ErrUnchanged without sending the credential, unless the server repeatedly
	// presents the same challenge and it is not in this list.
	Refused []string
}

// ErrUnchanged indicates that the server would refuse the credential again, so it was not sent.
var ErrUnchanged = errors.New("the server has the same password as before, so the mesh has not sent its own")

// Risk describes what can happen if a failed login is repeated.
type Risk int

// The possible values of Risk.
const (
	Harmless     Risk = iota // no credential was refused, or only a token that names no account
	BansAddress              // a key was refused, so a tool such as fail2ban may ban the proxy
	LocksAccount             // a password was refused
	// AbortsLogin means that the mesh gave up before sending a credential, and that the server logs this as a
	// failed login. It has the same rate limit as BansAddress, but does not delay the probes of other routes.
	AbortsLogin
)

// Failure indicates that no user can log in with this account.
type Failure struct {
	Cause, Remedy string // shown to administrators
	Risk          Risk
	// Challenge is what the server revealed about its stored password before receiving ours, such as the salt.
	// It may be empty.
	Challenge   string
	AllAccounts bool // the route's other accounts would fail in the same way
	NoSecret    bool // a secret is unusable, which the mesh already warns about separately
}

func (f *Failure) Error() string { return f.Cause }

// Unproved indicates that the probe was inconclusive: the login may or may not work for users.
type Unproved struct {
	Cause, Remedy string // shown to administrators
}

func (u *Unproved) Error() string { return u.Cause }

// Err converts an unsuccessful response to a probe result. what describes the request that was sent.
func (r *Response) Err(what string) error {
	answer := fmt.Sprintf("it answers %d to %s", r.Status, what)
	switch r.Status {
	case http.StatusUnauthorized:
		remedy := "check the route's secret_headers"
		if len(r.SetSecrets) > 0 {
			remedy += ", and store a valid credential: " + strings.Join(r.SetSecrets, "; ")
		}
		return &Failure{Cause: "it refuses the route's credential: " + answer, Risk: r.Risk, Remedy: remedy}
	case http.StatusBadGateway, http.StatusServiceUnavailable, http.StatusGatewayTimeout:
		return errors.New(answer)
	}
	return &Unproved{Cause: answer + ", which says nothing about the route's credential",
		Remedy: "check the route's path and host, and test it as a user"}
}
