package login

import (
	"cmp"
	"encoding/json"
	"net/http"
	"net/url"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/internal/idpclient"
	"github.com/iapmesh/iapmesh/node/internal/idpevents"
	"github.com/iapmesh/iapmesh/node/internal/outbox"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/saml"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const maxSignOutForm = 256 << 10 // bytes; package saml limits the message in it

// endSAML returns the address at which the browser signs out at a SAML provider, or the form if it takes only
// forms. Both are empty if the provider cannot sign users out.
func (v *visit) endSAML(p *idpclient.Provider, a account) (to string, form *saml.Form) {
	var session saml.Session
	m, err := v.samlMesh()
	if err == nil {
		err = json.Unmarshal([]byte(a.IDToken), &session) // an error if it did not fit into the cookie
	}
	if err == nil {
		to, err = m.End(p.SAML, session, "_"+a.State, a.State)
	}
	if err == nil && to == "" {
		form, err = m.EndByForm(p.SAML, session, "_"+a.State, a.State)
	}
	if err != nil {
		v.cfg.Logger.WarnContext(v.r.Context(), "cannot sign a user out at the identity provider", "provider",
			p.Name, "error", err)
	}
	return to, form
}

// leftSAML handles /.iapmesh/saml/sign_out. SAML providers send browsers here after a sign-out that began in
// the mesh, and to continue one that began at the provider. A form from another site comes without cookies,
// so the redirect leads to the page that needs them.
func (v *visit) leftSAML() {
	asked := v.r.URL.Query()
	if v.r.Method == http.MethodPost {
		v.r.Body = http.MaxBytesReader(v.w, v.r.Body, maxSignOutForm)
		if err := v.r.ParseForm(); err != nil {
			v.fail(signOutFailure(fault.New(fault.Invalid, "saml: sign-out: form: %w", err)))
			return
		}
		asked = v.r.PostForm
	}
	if asked.Has("SAMLRequest") {
		v.passOnSignOut(asked)
		return
	}
	var query url.Values
	if saml.Ended(asked.Get("SAMLResponse")) {
		query = url.Values{"state": {asked.Get("RelayState")}}
	}
	v.redirect("signed_out", v.signInURL(pathComplete, query))
}

func signOutFailure(err error) failure {
	return failure{kind: fault.Invalid, title: "You may still be signed in here", err: err,
		text:  "The identity provider sent an invalid sign-out request.",
		links: []page.Link{{Text: "Sign out", URL: PathSignOut}}}
}

// passOnSignOut forwards a SAML provider's request to end sessions to the leader, and sends the browser back
// to the provider.
func (v *visit) passOnSignOut(asked url.Values) {
	failed := signOutFailure(nil)
	if !v.mayAskLeader() {
		failed.kind, failed.err = fault.Exhausted, fault.New(fault.Exhausted, "too many requests from this address")
		v.fail(failed)
		return
	}
	name := v.samlProvider(saml.SignOutIssuer(asked.Get("SAMLRequest")))
	if name == "" {
		failed.err = fault.New(fault.Invalid, "saml: the request to sign out is from no known provider")
		v.fail(failed)
		return
	}
	req := &iapmeshv1.ServeProviderRequest{Method: http.MethodGet, Uri: "/" + name + idpevents.PathSAMLSignOut,
		Header: map[string]string{idpevents.HeaderPort: v.port}}
	if v.r.Method == http.MethodPost {
		req.Method, req.Body = http.MethodPost, []byte(asked.Encode())
		req.Header["Content-Type"] = "application/x-www-form-urlencoded"
	} else {
		req.Uri += "?" + v.r.URL.RawQuery // as it is signed
	}
	resp, err := v.askLeader(req)
	if outbox.ShouldRetry(resp, err) {
		v.cfg.Outbox.RetryLogout(v.r.Context(), req)
		failed.text = "The identity provider asked to sign you out, but its request cannot be verified right now."
	}

	var form *saml.Form
	switch {
	case err != nil:
		failed.kind, failed.err = fault.Unavailable, err
		v.fail(failed)
	case resp.Status != http.StatusFound:
		failed.err = fault.New(fault.Invalid, "provider %s: %.500s", name, resp.Body)
		v.fail(failed)
	case json.Unmarshal(resp.Body, &form) == nil && form != nil:
		writeForm(v.w, "signed_out", page.Message{Title: "You are signed out",
			Text: []string{"Continue, so that " + name + " can finish the sign-out."}}, form)
	default:
		v.redirect("signed_out", cmp.Or(resp.Header["Location"], v.signInURL(pathComplete, nil)))
	}
}
