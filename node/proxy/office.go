package proxy

import (
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/internal/page"
)

// Word and Excel fetch a link themselves, without the browser's cookies, and open its final URL in the
// browser only if that succeeds. After a 401 they show an error, and after a redirect they would start the
// sign-in with their own cookies.

// isOfficeLinkCheck reports whether the request is Microsoft Office checking a link to a page that needs a
// sign-in. It is never true for forward authentication, where a 200 would admit the request.
func (x *exchange) isOfficeLinkCheck() bool {
	if x.isAuthCheck() || x.req.Route.API || !x.route.kind.cookies || x.req.View.Keyring.Unconfirmed() != nil {
		return false
	}

	// A browser that Office embeds sends Sec-Fetch-Mode, and can sign in.
	r := x.in
	return (r.Method == http.MethodGet || r.Method == http.MethodHead) &&
		strings.Contains(r.UserAgent(), "ms-office") && r.Header.Get("Sec-Fetch-Mode") == "" &&
		r.Header.Get("Authorization") == "" && r.Header.Get("Upgrade") == "" && x.program == nil
}

// answerOffice responds with 200 and none of the application's content. Users see the page only if Office
// opens the link itself.
func (x *exchange) answerOffice() {
	x.recordSignInPrompt(http.StatusOK)

	x.mark(x.w.Header())
	page.Message{
		Title: "Open this link in your browser",
		Text:  []string{"You must sign in to open this address, and Office cannot do that for you."},
	}.Write(&x.w, http.StatusOK, signInNeeded.code)
}
