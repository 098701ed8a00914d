package login

import (
	"cmp"
	"encoding/json"
	"net/http"
	"net/url"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/idpevents"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/outbox"
	"github.com/iapmesh/iapmesh/node/signin/saml"
	"github.com/iapmesh/iapmesh/node/signin/session"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const maxSignOutForm = 256 << 10 // in bytes; package saml limits the message itself

// endSAML returns the URL that signs the browser out at a SAML provider, or a form if the provider accepts
// only POST. Both are empty if the provider does not support sign-out.
func (v *visit) endSAML(p *idpclient.Provider, a account) (to string, form *saml.Form) {
	var session saml.Session
	m, err := v.samlMesh()
	if err == nil {
		err = json.Unmarshal([]byte(a.IDToken), &session) // fails if the session did not fit in the cookie
	}
	if err == nil {
		to, err = m.End(p.SAML, session, "_"+a.State, a.State)
	}
	if err == nil && to == "" {
		form, err = m.EndByForm(p.SAML, session, "_"+a.State, a.State)
	}
	if err != nil {
		v.cfg.Logger.WarnContext(v.HTTP.Context(), "cannot sign a user out at the identity provider", "provider",
			p.Name, "error", err)
	}
	return to, form
}

// samlSignOut serves /.iapmesh/saml/sign_out. SAML providers send browsers here to finish a sign-out that
// started in the mesh, or to continue a sign-out that started at the provider. A cross-site POST carries no
// cookies, so the handler redirects to the page that needs them.
func (v *visit) samlSignOut() error {
	asked := v.HTTP.URL.Query()
	if v.HTTP.Method == http.MethodPost {
		v.HTTP.Body = http.MaxBytesReader(v.Writer, v.HTTP.Body, maxSignOutForm)
		if err := v.HTTP.ParseForm(); err != nil {
			return signOutFailure(fault.New(fault.Invalid, "saml: sign-out: form: %w", err))
		}
		asked = v.HTTP.PostForm
	}
	if asked.Has("SAMLRequest") {
		return v.forwardSignOut(asked)
	}
	var query url.Values
	if saml.Ended(asked.Get("SAMLResponse")) {
		query = url.Values{"state": {asked.Get("RelayState")}}
	}
	v.Redirect("signed_out", v.SignInURL(pathComplete, query))
	return nil
}

func signOutFailure(err error) web.Failure {
	return web.Failure{Kind: fault.Invalid, Title: "You may still be signed in here", Err: err,
		Text:  "The identity provider sent an invalid sign-out request.",
		Links: []page.Link{{Text: "Sign out", URL: PathSignOut}}}
}

// forwardSignOut forwards a SAML provider's logout request to the leader, and sends the browser back to the
// provider.
func (v *visit) forwardSignOut(asked url.Values) error {
	failed := signOutFailure(nil)
	if !v.mayAskLeader() {
		failed.Kind, failed.Err = fault.Exhausted, fault.New(fault.Exhausted, "too many requests from this address")
		return failed
	}

	name := v.samlProvider(saml.SignOutIssuer(asked.Get("SAMLRequest")))
	if name == "" {
		failed.Err = fault.New(fault.Invalid, "saml: the request to sign out is from no known provider")
		return failed
	}

	req := &iapmeshv1.ServeProviderRequest{Method: http.MethodGet, Uri: "/" + name + idpevents.PathSAMLSignOut,
		Header: map[string]string{idpevents.HeaderPort: v.Port}}
	own := samlAccount(v, name)
	if own.IDToken != "" {
		req.Header[idpevents.HeaderBrowserSession] = own.IDToken
	}
	if v.HTTP.Method == http.MethodPost {
		req.Method, req.Body = http.MethodPost, []byte(asked.Encode())
		req.Header["Content-Type"] = "application/x-www-form-urlencoded"
	} else {
		req.Uri += "?" + v.HTTP.URL.RawQuery // unmodified, because the query is signed
	}

	v.evictPages()
	resp, err := v.askLeader(req)
	if outbox.ShouldRetry(resp, err) {
		v.cfg.Outbox.RetryLogout(v.HTTP.Context(), req)
		failed.Text = "The identity provider asked to sign you out, but its request cannot be verified right now."
	}

	switch {
	case err != nil:
		failed.Kind, failed.Err = fault.Unavailable, err
		return failed
	case resp.Status != http.StatusFound:
		failed.Err = fault.New(fault.Invalid, "provider %s: %.500s", name, resp.Body)
		return failed
	default:
		confirmLogout(v, name, resp, v.consoleNotice(own.Admin))
	}
	return nil
}

// confirmLogout sends the browser back to the provider with the leader's LogoutResponse.
func confirmLogout(v *visit, provider string, resp *iapmeshv1.ServeProviderResponse, notice consoleNotice) {
	m := page.Message{Title: "Signing out of " + provider,
		Text: []string{"Continue, so that " + provider + " can finish the sign-out."}}
	notice.addTo(&m)

	var form *saml.Form
	to := resp.Header["Location"]
	visible := cmp.Or(v.HTTP.Header.Get("Sec-Fetch-Dest"), "document") == "document" // not in a frame
	switch {
	case json.Unmarshal(resp.Body, &form) == nil && form != nil:
		writeForm(v.Writer, "signed_out", m, form)
	case to != "" && len(notice) > 0 && visible:
		notice.continueTo(v.Writer, &m, to)
		m.Button = page.Link{Text: "Continue", URL: to}
		m.Write(v.Writer, http.StatusOK, "signed_out")
	default:
		v.Redirect("signed_out", cmp.Or(to, v.SignInURL(pathComplete, nil)))
	}
}

// logoutCookiePrefix is followed by a SAML provider's name. The cookie holds the browser's last sign-in with
// that provider. Unlike the account cookie, it is sent with a logout request in a cross-site POST, and it
// survives a sign-in with another provider. It grants nothing (docs/decisions/0034).
//
// The leader uses the cookie only after verifying the logout request. Recording every assertion instead would
// miss those that never arrive, and ending all of the user's sessions would sign out their other browsers.
const logoutCookiePrefix = session.CookiePrefix + "saml_"

func setLogoutCookie(v *visit, b *boxes, a account) {
	name := logoutCookiePrefix + a.Provider
	value, err := b.sealJSON(sealedAccount, name, account{IDToken: a.IDToken, Admin: a.Admin})
	if err == nil && len(value) <= maxCookie {
		v.setCookieFor(http.SameSiteNoneMode, name, value, accountLife)
	}
}

// samlAccount returns the browser's last sign-in with a SAML provider, or the zero value if it is unknown.
func samlAccount(v *visit, provider string) account {
	b, err := v.boxes(v.View)
	if err != nil {
		return account{}
	}

	last := v.account(b)
	own := last
	if last.Provider != provider {
		own = account{}
		name := logoutCookiePrefix + provider
		_ = b.openJSON(sealedAccount, name, cookieValue(v.HTTP, name), &own) // own stays zero on error
	}

	s, err := v.Identify(session.ReadCookie(v.HTTP))
	own.Admin = own.Admin || last.Admin || err == nil && isAdministrator(v.View, s.Identity)
	return own
}
