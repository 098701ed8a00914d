package web

import (
	"cmp"
	"errors"
	"net/http"
	"net/url"
	"strconv"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// Failure is an error that carries its own response: a page, or a problem document (RFC 9457) for programs.
// A step that returns any other error gets the response that FailureOf chooses.
type Failure struct {
	Kind         fault.Kind
	Status       int    // defaults to the HTTP status of Kind
	Code         string // defaults to "sign_in_failed"
	Title        string
	Text         string
	Links        []page.Link
	RetryAfter   time.Duration // if 0, no Retry-After header is sent
	OtherAccount bool          // offer to switch accounts, which might help
	Err          error         // for the audit log; never shown to the user
	// NoSignIn is true if the request was not part of a sign-in, regardless of its path.
	NoSignIn bool
	// RequestID is set if the page explains an earlier failed request, which has already been audited.
	RequestID string
}

// Failure codes that are preserved when a refused ticket is redirected to its error page.
const (
	CodeBlocked  = "blocked"
	CodeRestored = "restored"
)

// Error implements error.
func (f Failure) Error() string {
	if f.Err != nil {
		return f.Err.Error()
	}
	return f.Title
}

// Report logs and audits an error, and returns its failure with all defaults filled in.
func (r *Request) Report(err error) Failure {
	f := r.FailureOf(err)
	switch {
	case f.Status != 0:
	case f.Kind == fault.Unauthenticated && page.Wanted(r.HTTP):
		f.Status = http.StatusForbidden // 401 would require an Authorization header from the browser
	default:
		f.Status = f.Kind.HTTPStatus()
	}
	f.Code = cmp.Or(f.Code, "sign_in_failed")

	id := r.Writer.Header().Get(HeaderRequestID)
	if f.Err != nil && fault.Is(f.Err, fault.Internal) {
		r.Logger.ErrorContext(r.HTTP.Context(), "internal error during sign-in", "step", r.HTTP.URL.Path, "host", r.Host,
			"request_id", id, "error", f.Err)
	}
	if f.RequestID == "" && !r.Recorded {
		r.RecordFailure(f)
	}
	return f
}

// WriteFailure responds with a failure that Report has returned.
func (r *Request) WriteFailure(f Failure) {
	id := cmp.Or(f.RequestID, r.Writer.Header().Get(HeaderRequestID))
	if f.RetryAfter > 0 {
		r.Writer.Header().Set("Retry-After", strconv.Itoa(int(f.RetryAfter/time.Second)))
	}

	if !page.Wanted(r.HTTP) {
		r.Writer.Header().Set(page.ResponseHeader, f.Code)
		r.WriteJSON(f.Status, "application/problem+json", map[string]any{"title": f.Title, "detail": f.Text,
			"status": f.Status, "code": f.Code, "request_id": id})
		return
	}

	if f.OtherAccount && r.Settings != nil {
		f.Links = append(f.Links[:len(f.Links):len(f.Links)], r.useOther())
	}
	m := page.Message{Title: f.Title, Links: f.Links, Request: id, Ask: "If you need help, ask",
		Contact: "your administrator"}
	if f.Text != "" {
		m.Text = []string{f.Text}
	}
	if len(f.Links) > 0 {
		m.Button, m.Links = f.Links[0], f.Links[1:]
	}
	if r.Settings != nil && r.Settings.Contact != "" {
		m.Contact = r.Settings.Contact
	}
	m.Write(r.Writer, f.Status, f.Code)
}

// FailureOf returns the response for an error.
func (r *Request) FailureOf(err error) Failure {
	if f, ok := errors.AsType[Failure](err); ok {
		return f
	}

	switch {
	case errors.Is(err, session.ErrClosed):
		return Restored(err)
	case errors.Is(err, session.ErrBlocked):
		return Failure{
			Kind: fault.Denied, Code: CodeBlocked, Title: "You are blocked", Err: err, OtherAccount: true,
			Text: "An administrator has blocked your account. Signing in again will not help.",
		}
	case fault.Is(err, fault.Unavailable):
		return Failure{
			Kind: fault.Unavailable, Title: "Sign-in is not available at the moment",
			Text:       "Try again in a few seconds.",
			RetryAfter: 5 * time.Second, Err: err,
		}
	case fault.Is(err, fault.Internal):
		return Failure{Kind: fault.Internal, Title: "Something went wrong",
			Text: "The sign-in failed. The error has been logged.", Err: err}
	}
	return Failure{
		Kind: fault.KindOf(err), Title: "This sign-in was refused",
		Text: "Go back to the application and open it again.", Err: err, Links: r.PortalLink(), OtherAccount: true,
	}
}

// Restored returns the failure to use while a restore of the mesh awaits confirmation.
func Restored(err error) Failure {
	return Failure{
		Kind: fault.Unavailable, Code: CodeRestored, Title: "Sign-in is not available yet", Err: err,
		RetryAfter: 30 * time.Second,
		Text:       "The system was restored from a backup. An administrator must confirm the restore first.",
	}
}

// PortalLink returns a link to the portal, or nil if sign-in is not configured.
func (r *Request) PortalLink() []page.Link {
	if r.Settings == nil {
		return nil
	}
	return []page.Link{{Text: "Show your applications", URL: r.SignInURL(PathRoutes, nil)}}
}

// useOther returns a link that lets the user choose another account at the provider and then continue to
// their destination.
func (r *Request) useOther() page.Link {
	query := url.Values{"account": {AccountOther}}
	link := page.Link{Text: "Use another account", URL: r.SignInURL(PathSignIn, query)}
	if r.Aim.Host != "" && r.Aim.Host != r.Settings.SignInHost {
		query.Set("rd", r.Aim.URI)
		link.URL = Target{Host: r.Aim.Host, URI: PathSignIn + "?" + query.Encode()}.URL(r.Port)
	}
	return link
}
