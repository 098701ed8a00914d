package login

import (
	"cmp"
	"errors"
	"net/http"
	"strconv"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/session"
)

const headerRequestID = "X-Request-Id"

// failure is an error that carries its own response: a page, or a problem document (RFC 9457) for programs.
// A step that returns any other error gets the response that failureOf chooses.
type failure struct {
	kind   fault.Kind
	status int    // default: the kind's
	code   string // default sign_in_failed
	title  string
	text   string
	links  []page.Link
	retry  time.Duration // 0: no Retry-After
	who    bool          // it is about the user's account: another may do
	err    error         // for the record; never shown
	// The request was no step of a sign-in, whatever its path.
	noSignIn bool
	// Of the request that failed, if the page is for an earlier one, which has a record.
	request string
}

// Error implements error.
func (f failure) Error() string {
	if f.err != nil {
		return f.err.Error()
	}
	return f.title
}

// fail records the error that a step has returned, and responds with it. A failure never redirects to a
// sign-in, because that could cause a redirect loop.
func (v *visit) fail(err error) {
	f := v.report(err)
	if inAddress(v.r) {
		v.leaveTicket(f)
		return
	}
	v.writeFailure(f)
}

// report logs and audits an error, and returns its failure with all defaults filled in.
func (v *visit) report(err error) failure {
	f := v.failureOf(err)
	switch {
	case f.status != 0:
	case f.kind == fault.Unauthenticated && page.Wanted(v.r):
		f.status = http.StatusForbidden // 401 asks for a header that no browser sends
	default:
		f.status = f.kind.HTTPStatus()
	}
	f.code = cmp.Or(f.code, "sign_in_failed")

	id := v.w.Header().Get(headerRequestID)
	if f.err != nil && fault.Is(f.err, fault.Internal) {
		v.cfg.Logger.ErrorContext(v.r.Context(), "sign-in step failed", "step", v.r.URL.Path, "host", v.host,
			"request_id", id, "error", f.err)
	}
	if f.request == "" && !v.recorded {
		v.recordFailure(f)
	}
	return f
}

// writeFailure responds with a failure that report has returned.
func (v *visit) writeFailure(f failure) {
	id := cmp.Or(f.request, v.w.Header().Get(headerRequestID))
	if f.retry > 0 {
		v.w.Header().Set("Retry-After", strconv.Itoa(int(f.retry/time.Second)))
	}

	if !page.Wanted(v.r) {
		v.w.Header().Set(page.ResponseHeader, f.code)
		v.writeJSON(f.status, "application/problem+json", map[string]any{"title": f.title, "detail": f.text,
			"status": f.status, "code": f.code, "request_id": id})
		return
	}

	if f.who && v.settings != nil {
		f.links = append(f.links[:len(f.links):len(f.links)], v.useOther())
	}
	m := page.Message{Title: f.title, Links: f.links, Request: id, Ask: "If you need help, ask",
		Contact: "your administrator"}
	if f.text != "" {
		m.Text = []string{f.text}
	}
	if len(f.links) > 0 {
		m.Button, m.Links = f.links[0], f.links[1:]
	}
	if v.settings != nil && v.settings.Contact != "" {
		m.Contact = v.settings.Contact
	}
	m.Write(v.w, f.status, f.code)
}

// failureOf returns the response for an error.
func (v *visit) failureOf(err error) failure {
	if f, ok := errors.AsType[failure](err); ok {
		return f
	}

	switch {
	case errors.Is(err, session.ErrClosed):
		return restored(err)
	case errors.Is(err, session.ErrBlocked):
		return failure{
			kind: fault.Denied, code: codeBlocked, title: "You are blocked", err: err, who: true,
			text: "An administrator has blocked your account. Signing in again will not help.",
		}
	case fault.Is(err, fault.Unavailable):
		return failure{
			kind: fault.Unavailable, title: "Sign-in is not available at the moment",
			text:  "Try again in a few seconds.",
			retry: 5 * time.Second, err: err,
		}
	case fault.Is(err, fault.Internal):
		return failure{kind: fault.Internal, title: "Something went wrong",
			text: "The sign-in failed. The error has been logged.", err: err}
	}
	return failure{
		kind: fault.KindOf(err), title: "This sign-in was refused",
		text: "Go back to the application and open it again.", err: err, links: v.portalLink(), who: true,
	}
}

// The codes of answers that a page without the ticket repeats.
const (
	codeBlocked  = "blocked"
	codeRestored = "restored"
)

// restored is the failure while a restore of the mesh awaits confirmation.
func restored(err error) failure {
	return failure{
		kind: fault.Unavailable, code: codeRestored, title: "Sign-in is not available yet", err: err,
		retry: 30 * time.Second,
		text:  "The system was restored from a backup. An administrator must confirm the restore first.",
	}
}

// cannotFinish is the failure for a step that belongs to no open sign-in of this browser.
func cannotFinish(err error, links ...page.Link) failure {
	return failure{
		kind: fault.Invalid, title: "This sign-in cannot be completed", err: err, links: links,
		text: "It has expired, was already used, or was started in another browser. Go back to the application " +
			"and open it again.",
	}
}

func (v *visit) portalLink() []page.Link {
	if v.settings == nil {
		return nil
	}
	return []page.Link{{Text: "Show your applications", URL: v.signInURL(pathRoutes, nil)}}
}

// redirect sends the browser on. Addresses carry tickets: nobody may keep them or name them to others.
func (v *visit) redirect(code, to string) {
	status := http.StatusFound
	if v.r.Method == http.MethodPost {
		status = http.StatusSeeOther
	}
	v.redirectWith(status, code, to)
}

func (v *visit) redirectWith(status int, code, to string) {
	h := v.w.Header()
	h.Set(page.ResponseHeader, code)
	h.Set("Cache-Control", "no-store")
	h.Set("Referrer-Policy", "no-referrer")
	h.Set("Location", to)
	v.w.WriteHeader(status)
}
