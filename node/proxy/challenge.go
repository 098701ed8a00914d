package proxy

import (
	"errors"
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// challenges returns the WWW-Authenticate values for a client that must authenticate. Each challenge gets its
// own line, because many clients do not split lines at commas. Basic comes first, because some clients read
// only the first line. Bearer is offered only to clients that sent a Bearer token, because docker would treat
// the realm as the URL of a token service (https://distribution.github.io/distribution/spec/auth/token).
func (x *exchange) challenges(signIn string) []string {
	if x.program != nil && !x.program.Basic { // RFC 6750 §3
		return []string{`Bearer realm="iapmesh", error="invalid_token"`}
	}
	// Browsers show no password dialog for the Cookie scheme (draft-broyer-http-cookie-auth).
	cookie := `Cookie realm="iapmesh", form-action="` + signIn + `", cookie-name="` + session.CookieName + `"`
	if fromBrowser(x.in) {
		return []string{cookie}
	}
	return []string{`Basic realm="iapmesh"`, cookie}
}

const staleGroupsAdvice = "The access rules have changed. Sign in again: iapmesh login "

// forProgram extends a with instructions on how a non-browser client can obtain a token.
func (x *exchange) forProgram(a answer) answer {
	own, _ := x.protocol.(ownCredential)
	switch {
	case own != nil:
		a.text += " " + own.advice(x)
	case !fromBrowser(x.in) && errors.Is(x.invalid, gate.ErrStaleGroups):
		a.text = staleGroupsAdvice + shell.Quote(x.in.Host) // "iapmesh token" would print the cached token again
	case x.isTunnel(): // "iapmesh connect" adds the advice, because it knows where its credential came from
	case !fromBrowser(x.in):
		a.text += " Get a token: iapmesh token " + shell.Quote(x.in.Host) +
			". Send it as the password or as a Bearer token."
		if a.code == tokenInvalid.code { // the token of a revoked session may not have expired yet
			a.text += " If the new token is also refused, sign in again: iapmesh login " + shell.Quote(x.in.Host)
		}
	}
	return a
}

// fromBrowser reports whether the request may come from a browser. A browser would show a password dialog in
// response to a Basic challenge.
func fromBrowser(r *http.Request) bool {
	if strings.HasPrefix(r.UserAgent(), "Mozilla/") || len(r.Header["Origin"]) > 0 || page.Wanted(r) {
		return true
	}
	for name := range r.Header {
		if strings.HasPrefix(name, "Sec-Fetch-") {
			return true
		}
	}
	return false
}
