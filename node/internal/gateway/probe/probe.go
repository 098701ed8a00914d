// Package probe finds out whether the mesh can log in at the server of a route. Each protocol has one Func in
// its own package. A Monitor runs them, for doctor and after a user's login has failed
// (docs/decisions/0056).
//
// Invariants. A server gets a probe only after its record is on disk. Only a probe begins a warning, never a
// user's failure. Probes that a server can count as failed logins keep a pace, whoever asks for them.
//
// It leaves to node/proxy the routes, the connections and the secrets.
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

// Func checks the server's certificate or host key, logs in, changes nothing, and logs out. It returns nil
// if the login is usable, and otherwise a *Failure, an *Unproved or ErrUnchanged. Any other error says that
// it has not got as far as a login. It returns soon after ctx has ended.
type Func func(context.Context, *Trial) error

// Trial is what a Func gets.
type Trial struct {
	Route     *resource.Route
	Upstream  resource.Upstream
	Account   string // empty if the protocol has none
	RequestID string // of the record
	Hints

	// For protocols that arrive through a tunnel, as in gateway.Stream.
	Dial   func(context.Context) (net.Conn, error)
	TLS    *tls.Config
	Secret func(name string) (string, error)
	// SetSecret returns the command that stores a secret where this proxy looks for it.
	SetSecret func(name string) string

	// Send is for protocols over HTTP. It adds the upstream's address, and the route's headers with its
	// credential. It returns the head of the response, without the body if limit is 0.
	Send func(r *http.Request, limit int64) (*Response, error)
}

// Response is that of a server to Trial.Send.
type Response struct {
	Status int
	Header http.Header
	Body   []byte
	Risk   Risk // if the status is 401
	// SetSecrets are the commands that replace the route's secret_headers.
	SetSecrets []string
}

// Hints are what earlier logins have shown.
type Hints struct {
	// The scope of the last login of a user that has worked, and of the last that has failed. A user has chosen
	// each. For PostgreSQL, it is the database.
	Worked, Failed string
	// Refused is not empty during a pause. Then the Func must not send the credential, unless the server has a
	// lasting Failure.Challenge that is not among these. Otherwise it returns ErrUnchanged.
	Refused []string
}

// ErrUnchanged says that the server would refuse the credential as before.
var ErrUnchanged = errors.New("the server has the same password as before, so the mesh has not sent its own")

// Risk says what can happen if a failure is repeated.
type Risk int

// The risks.
const (
	Harmless     Risk = iota // no credential was refused, or only a token, which names no account
	BansAddress              // a key was refused: a tool such as fail2ban may shut the proxy out
	LocksAccount             // a password was refused
	// AbortsLogin says that the mesh has given up before it sent a credential, and that the server logs this
	// as a failed login. It has the pace of BansAddress, but does not hold back the probes of other routes.
	AbortsLogin
)

// Failure says that no user can log in with this account.
type Failure struct {
	Cause, Remedy string // for administrators
	Risk          Risk
	// Challenge is what the server has shown of its password before it got ours, such as the salt. It may be
	// empty.
	Challenge   string
	AllAccounts bool // the other accounts of the route would fail alike
	NoSecret    bool // a secret cannot be used, of which the mesh warns without a login
}

func (f *Failure) Error() string { return f.Cause }

// Unproved says that the login may work for users, or not.
type Unproved struct {
	Cause, Remedy string // for administrators
}

func (u *Unproved) Error() string { return u.Cause }

// Err is what a response proves that is not a success. The mesh has sent what.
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
