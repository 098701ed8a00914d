package proxy

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/proxy/internal/repost"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// Browsers send no session cookie with a form from another site, such as the SAML response for an
// application's own sign-in. If the route trusts that site, our page posts the form again, and the cookie
// comes with it (docs/decisions/0117-trusted-forms-are-reposted.md).
//
// The page requires a top-level navigation from a trusted Origin, so browsers without Sec-Fetch-* headers
// never get it. Referer does not count, because it survives redirects through untrusted sites. Redirect
// routes are excluded, since a 307 would carry the session to another route.

// formWait is the timeout for receiving a cross-site form, and also for sending the page that reposts it.
const formWait = 30 * time.Second

// seeGuide refers to the alternative for forms that cannot be reposted. That alternative widens access, so it
// is described only in the guide, together with its risks.
const seeGuide = "see the section on SAML in docs/applications.md."

var (
	// Status 401 indicates that the application did not receive the request. Browsers still render the page.
	reposted = answer{status: http.StatusUnauthorized, code: "repost",
		title: "The browser was asked to post the form again with its session"}
	notReposted = answer{status: http.StatusBadRequest, code: "not_reposted",
		title: "This form cannot be passed on"}
	tooManyForms = answer{status: overloaded.status, code: overloaded.code, retry: true,
		title: "Try again in a few seconds",
		text:  "Too many forms from other websites are arriving at once. Reload this page.",
		err:   fault.New(fault.Exhausted, "the proxy has no room for more forms from other sites")}
)

// isCrossSiteForm reports whether the request is a form that lacks a session only because another site
// submitted it. The reposted form is same-origin, so it never matches and cannot cause a loop.
func (x *exchange) isCrossSiteForm() bool {
	h := x.in.Header
	return x.in.Method == http.MethodPost && h.Get("Sec-Fetch-Mode") == "navigate" &&
		h.Get("Sec-Fetch-Site") == "cross-site" && !session.HasCookie(x.in) &&
		x.route.kind.cookies && len(x.req.Route.IdentityProviders) > 0
}

// answerCrossSiteForm responds with the page that reposts the form, or with an error that explains why the
// form cannot be reposted.
func (x *exchange) answerCrossSiteForm() {
	origin := otherOrigin(x.in, x.req.Host)
	source := fmt.Errorf("it was sent by %.200q", origin)
	remedy := x.repostObstacle(origin)
	if remedy != "" {
		a := otherPage.after(fmt.Errorf("%w: %s", source, remedy))
		a.text = "Your browser does not send your session with a form from another website, so nothing was sent " +
			"to the application. For the administrator: " + remedy
		x.refuse(a)
		return
	}

	if err := repost.Check(x.in); err != nil {
		x.refuse(unusableForm(err))
		return
	}

	release, ok := x.p.forms.Reserve(x.source.client, x.in)
	if !ok {
		x.refuse(tooManyForms)
		return
	}
	defer release()

	// Without deadlines, a slow client could hold its share of the budget indefinitely.
	conn := http.NewResponseController(x.w.ResponseWriter)
	_ = conn.SetReadDeadline(time.Now().Add(min(formWait, x.route.bodyWait)))
	form, err := repost.Read(x.in)
	_ = conn.SetWriteDeadline(time.Now().Add(formWait))
	if err != nil {
		x.dropBody()
		x.refuse(unusableForm(err))
		return
	}

	a := reposted.after(source)
	a.form = form
	x.refuse(a)
}

// repostObstacle returns advice for the administrator if a form from origin may not be reposted, and "" if it
// may.
func (x *exchange) repostObstacle(origin string) string {
	route := x.req.Route

	// A service worker that forwards a navigation changes its destination to "empty".
	destination := x.in.Header.Get("Sec-Fetch-Dest")
	switch {
	case destination != "document" && destination != "empty":
		return "a form in a frame needs the address of its website in frame_origins and trusted_origins " +
			"of the route."
	case origin == "null" || len(x.in.Header["Origin"]) != 1:
		return "the browser does not name that website, because of its Referrer-Policy, a redirect or a " +
			"sandbox, so trusted_origins cannot apply. Change that website, or " + seeGuide
	case x.isAuthCheck():
		return "trusted_origins cannot add the session behind an ingress, because the mesh does not get the " +
			"form. Let the mesh forward this path, or " + seeGuide
	case route.Redirect != "": // a 307 would carry the second post, with the session, to any other route
		return "trusted_origins cannot add the session on a route with redirect. Let that website post to " +
			"the new address."
	case !trustsForms(route, origin):
		return fmt.Sprintf("if %.200q is the application's identity provider, add it to trusted_origins of "+
			"the route.", origin)
	case !x.siblingsTrustForms(origin):
		return "the application may take this path for a page of another route, which does not have that " +
			"website in trusted_origins."
	}
	return ""
}

// trustsForms reports whether an origin is in the route's trusted_origins. Unlike Route.Trusts, it ignores
// cors.origins: a site that may call a public API must not get users' sessions for that reason.
func trustsForms(r *resource.Route, origin string) bool {
	return (&resource.Route{TrustedOrigins: r.TrustedOrigins}).Trusts(origin)
}

// siblingsTrustForms reports whether origin is also trusted by every other route whose page the application
// might serve for this path. For example, /admin.json may be the page /admin.
func (x *exchange) siblingsTrustForms(origin string) bool {
	decodings, _ := x.req.Path.Decodings(x.req.Route) // findRoute has already rejected invalid paths
	for _, path := range append(decodings, x.req.Path.Clean) {
		sibling := x.req.View.Config.PageOf(x.req.Route, x.req.Host, path)
		if sibling != nil && !trustsForms(sibling, origin) {
			return false
		}
	}
	return true
}

// unusableForm returns the answer for an error from package repost.
func unusableForm(err error) answer {
	a := notReposted.after(err)
	switch {
	case errors.Is(err, repost.ErrTooLarge):
		a.status = http.StatusRequestEntityTooLarge
	case errors.Is(err, repost.ErrType):
		a.status = http.StatusUnsupportedMediaType
	case errors.Is(err, repost.ErrField):
	case errors.Is(err, os.ErrDeadlineExceeded):
		return slowBody
	default: // the error for a malformed body may quote the body
		return badRequest.because(fault.New(fault.Invalid, "the form is incomplete"))
	}

	a.text = "The form came from a website in trusted_origins, but " + err.Error() + ". Nothing was sent to " +
		"the application. For the administrator: " + seeGuide
	return a
}
