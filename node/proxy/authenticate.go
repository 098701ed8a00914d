package proxy

import (
	"errors"
	"net/http"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/signin/service"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// authenticate verifies the session cookie, if there is one. A missing cookie is not an error, because the
// route may be public. If the session was signed with a key that is newer than the view, authenticate waits
// once for the view to catch up.
func (x *exchange) authenticate() error {
	var err error
	if token := session.ReadCookie(x.in); token != "" {
		err = x.verify(token)
	}
	return x.renew(err)
}

func (x *exchange) verify(token string) error {
	x.req.Caller.Session, x.req.Caller.Foreign = nil, nil
	s, err := x.verifyToken(token)
	if unknown, ok := errors.AsType[*session.UnknownKeyError](err); ok && unknown.Newer {
		view, awaitErr := x.p.cfg.Verifier.Await(x.ctx, x.p.cfg.Views, err)
		if awaitErr != nil {
			return awaitErr
		}
		x.setView(view)
		r := x.p.gate.Rematch(view, &x.req)
		if r == nil || !sameProtocol(r, x.req.Route) {
			return err // the configuration changed while waiting; the client retries
		}
		x.setRoute(r)
		if !x.pick() {
			return err
		}
		s, err = x.verifyToken(token)
	}

	other, _ := errors.AsType[*session.ProviderError](err)
	switch {
	case err == nil:
		x.req.Caller.Session = s
		err = s.On(x.req.Host)
	case other != nil:
		x.req.Caller.Foreign = other.Session
		err = other.Session.On(x.req.Host)
	}

	if err != nil {
		x.req.Caller.Session, x.req.Caller.Foreign = nil, nil
		return err
	}
	return nil
}

// verifyToken verifies a user's token. Access tokens are accepted only in a header, not in a cookie.
func (x *exchange) verifyToken(token string) (*session.Session, error) {
	if x.program != nil {
		return x.p.cfg.Verifier.VerifyBearer(x.req.View, x.req.Route, token)
	}
	return x.p.cfg.Verifier.Verify(x.req.View, x.req.Route, token)
}

// unauthenticated handles a request with an invalid token as if it had no token. The cookie is not cleared:
// this node's clock or view may be wrong, so other nodes may still accept it.
func (x *exchange) unauthenticated(err error) {
	if fault.Is(err, fault.Unavailable) {
		x.refuse(keyUnknown)
		return
	}
	x.invalid = err
	x.proceed()
}

// askToSignIn redirects browsers to the sign-in page, and tells other clients that they must authenticate.
func (x *exchange) askToSignIn() {
	if x.isCrossSiteForm() && x.req.View.Keyring.Unconfirmed() == nil {
		x.answerCrossSiteForm()
		return
	}

	if x.isOfficeLinkCheck() {
		x.answerOffice()
		return
	}

	if x.req.Route.API || !x.route.kind.cookies || !navigates(x.in) {
		if x.req.View.Keyring.Unconfirmed() != nil {
			x.refuse(restored) // signing in would not help
			return
		}

		switch {
		case x.unchecked != nil:
			x.refuseUnchecked()
		case errors.Is(x.invalid, service.ErrNotOurs):
			x.refuse(signInNeeded.because(x.invalid))
		case x.invalid != nil:
			x.refuse(x.forProgram(sessionOver).after(x.invalid))
		default:
			x.refuse(x.forProgram(signInNeeded))
		}
		return
	}
	if fillsFrame(x.in) && x.ingress != authRequest { // no identity provider allows itself to be framed
		if len(x.req.Route.FrameOrigins) > 0 {
			x.refuse(signInOutside)
			return
		}
		if x.in.Header.Get("Sec-Fetch-Site") == "cross-site" { // the browser withholds our cookies
			x.refuse(notInFrames)
			return
		}
	}

	x.mark(x.w.Header())
	if x.unchecked != nil { // a neighbor may be able to renew the session
		x.sender.tell(x, signInDuringOutage)
	}
	if x.ingress == authRequest {
		x.recordSignInPrompt(http.StatusUnauthorized)
		x.w.Header().Set("Location", x.signInAgain(url.Values{}))
		x.w.WriteHeader(http.StatusUnauthorized)
		return
	}
	x.recordSignInPrompt(http.StatusFound)

	// A private node has no hand-off key, so the user's proxy must start the sign-in.
	if x.req.View.Keyring.IsPrivate(x.p.cfg.Node) {
		x.w.Header().Set("Cache-Control", "no-store")
		x.w.Header().Set("Location", x.signInAgain(url.Values{}))
		x.w.WriteHeader(http.StatusFound)
		return
	}
	x.p.cfg.SignIn.Begin(&x.w, x.in, x.req.View, x.req.Route)
}

// recordSignInPrompt audits a response that sends the user to sign in. That is a refusal only if the request
// had a revoked credential.
func (x *exchange) recordSignInPrompt(status int) {
	switch {
	case x.denial != nil: // a denial has its own record
	case errors.Is(x.invalid, session.ErrRevoked), auditfacts.IsRevokedSession(x.invalid):
		x.explain(answer{status: status, cause: diag.CauseRevoked, title: sessionOver.title, err: x.invalid})
	default:
		x.count(auditfacts.ReasonSignIn)
	}
}

// count counts a refusal that has no audit record. Do not call it before refuse, which already records or
// counts the refusal.
func (x *exchange) count(reason string) {
	route := ""
	if x.req.Route != nil {
		route = x.req.Route.Name
	}
	x.p.cfg.Refusals.Count(x.source.client, route, reason)
}

// navigates reports whether r is a browser navigation, such as following a link or typing a URL, rather than
// a request from a script or another client.
func navigates(r *http.Request) bool {
	if r.Method != http.MethodGet && r.Method != http.MethodHead {
		return false
	}
	h := r.Header
	if mode := h.Get("Sec-Fetch-Mode"); mode != "" && mode != "navigate" {
		return false
	}
	return h.Get("Upgrade") == "" && !strings.EqualFold(h.Get("X-Requested-With"), "XMLHttpRequest") &&
		page.Wanted(r)
}
