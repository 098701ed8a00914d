// Package web provides what the pages and endpoints under /.iapmesh/ share: the request with its view of the
// mesh, the user's session on the sign-in host, return URLs, responses and audit records.
//
// A handler either writes a response or returns an error, never both. Package login passes the error to
// [Request.Report] and [Request.WriteFailure], so each failure is audited and rendered once. Return a
// [Failure] to choose the page.
package web

import (
	"context"
	"log/slog"
	"net/http"
	"net/netip"
	"net/url"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/wire/forwarded"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// HeaderRequestID is the response header that holds the ID that the proxy assigned to the request.
const HeaderRequestID = "X-Request-Id"

// maxForm limits a form's size in bytes. The largest form comes from the CLI, and holds a code and a
// statement.
const maxForm = 2 * (session.MaxToken + 4096)

// Env holds the dependencies that all requests share. See login.Config for the meaning of its fields.
type Env struct {
	Node, Region string
	Views        interface {
		Load() *state.View
		WaitRevision(ctx context.Context, at revision.Revision) (*state.View, error)
	}
	Verifier  *session.Verifier
	Providers *idpclient.Client
	AuditLog  interface {
		Record(ctx context.Context, r *audit.Record) error
	}
	Refusals interface {
		Record(source netip.Addr, r *audit.Record)
	}
	ClientIP   func(*http.Request, *state.View) netip.Addr
	Forwarding func(*http.Request, *state.View) forwarded.Headers
	Age        func() (time.Duration, bool)
	Logger     *slog.Logger
	Now        func() time.Time

	// BeginSignIn redirects the browser to sign in, and afterwards to returnTo, a page on the sign-in host. If
	// AccountOther is true, the user signs in again even if they have a session.
	BeginSignIn func(r *Request, returnTo Target, AccountOther bool) error
}

// Request holds an HTTP request, the view of the mesh used to serve it, and what is known about its user.
type Request struct {
	*Env
	Writer http.ResponseWriter
	HTTP   *http.Request
	View   *state.View

	// Prepare sets these fields.
	Settings *resource.Settings
	Host     string // lowercase, without the port
	Port     string // includes the colon; empty for the default port

	// Handlers set these fields as they learn them. Error pages and audit records use them.
	Aim      Target            // the user's destination
	Provider string            // the identity provider used to sign in
	Who      identity.Identity // the user
	Recorded bool              // the handler has already audited the error that it returns
}

// Prepare reads the request's host and the settings, which every step needs.
func (r *Request) Prepare() error {
	var ok bool
	if r.Host, r.Port, ok = SplitHost(r.HTTP.Host); !ok {
		return Failure{Kind: fault.Invalid, Title: "This address is not valid",
			Text: "The request has no valid host name."}
	}
	if r.View == nil || r.View.Config.Settings == nil || r.View.Config.Settings.SignInHost == "" {
		return Failure{Kind: fault.Unavailable, Title: "Sign-in is not ready",
			Text: "Sign-in is not configured yet."}
	}

	r.Settings = r.View.Config.Settings
	r.Writer = page.WithBrand(r.Writer, r.Settings.Organization.Name, r.Settings.Organization.LogoURL)
	return nil
}

// Form returns a field of the posted form. It returns "" if the field is missing or the body is too large.
func (r *Request) Form(name string) string {
	if r.HTTP.PostForm == nil {
		r.HTTP.Body = http.MaxBytesReader(r.Writer, r.HTTP.Body, maxForm)
		if r.HTTP.ParseForm() != nil {
			r.HTTP.PostForm = url.Values{}
		}
	}
	return r.HTTP.PostForm.Get(name)
}

// SameOrigin reports whether a form was submitted from this exact origin. The request must have a
// Sec-Fetch-Site or Origin header, and each header that is present must confirm the origin. SameSite cookies
// alone would also admit sibling hosts.
func (r *Request) SameOrigin() bool {
	sites, origins := r.HTTP.Header["Sec-Fetch-Site"], r.HTTP.Header["Origin"]
	if len(sites) > 1 || len(origins) > 1 || len(sites)+len(origins) == 0 {
		return false
	}
	if len(sites) == 1 && sites[0] != "same-origin" {
		return false
	}
	return len(origins) == 0 || strings.EqualFold(origins[0], "https://"+r.Host+r.Port)
}
