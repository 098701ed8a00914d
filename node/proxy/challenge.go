package proxy

import (
	"errors"
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/node/internal/gate"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/session"
)

// challenges are the values of WWW-Authenticate for a client that must authenticate: one line for each,
// because many programs do not split lines at commas. Basic comes first, because some programs read only the
// first line. Programs without a Bearer token never see Bearer, because docker would take the realm for the
// address of a token service (https://distribution.github.io/distribution/spec/auth/token).
func (x *exchange) challenges(signIn string) []string {
	if x.program != nil && !x.program.Basic { // RFC 6750 §3
		return []string{`Bearer realm="iapmesh", error="invalid_token"`}
	}
	// draft-broyer-http-cookie-auth: a scheme that no browser shows a password dialog for.
	cookie := `Cookie realm="iapmesh", form-action="` + signIn + `", cookie-name="` + session.CookieName + `"`
	if fromBrowser(x.in) {
		return []string{cookie}
	}
	return []string{`Basic realm="iapmesh"`, cookie}
}

const staleGroupsAdvice = "The access rules have changed. Sign in again: iapmesh login "

// forProgram adds to an answer how a user's program gets a token.
func (x *exchange) forProgram(a answer) answer {
	own, _ := x.protocol.(ownCredential)
	switch {
	case own != nil:
		a.text += " " + own.advice(x)
	case !fromBrowser(x.in) && errors.Is(x.invalid, gate.ErrStaleGroups):
		a.text = staleGroupsAdvice + x.in.Host // "iapmesh token" would print the cached token again
	case !fromBrowser(x.in):
		a.text += " Get a token: iapmesh token " + x.in.Host + ". Send it as the password or as a Bearer token."
		if a.code == tokenInvalid.code { // a revoked session has a token that has not expired
			a.text += " If the new token is also refused, sign in again: iapmesh login " + x.in.Host
		}
	}
	return a
}

// fromBrowser reports whether a browser may have sent the request. It would ask its user for a password if
// the answer had a Basic challenge.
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
