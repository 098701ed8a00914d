package login

import (
	"net/http"
	"net/url"
	"strconv"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/saml"
)

// SAML providers respond with a form that the browser posts to pathCallback. Browsers do not send
// SameSite=Lax cookies with a cross-site POST, so the attempt cookie for a SAML provider is SameSite=None
// (docs/decisions/0034).

func (v *visit) samlMesh() (saml.Mesh, error) {
	return v.client.SAMLMesh(v.View, v.Port)
}

// serveSAMLMetadata serves the mesh's SAML metadata at /.iapmesh/saml.
func (v *visit) serveSAMLMetadata() error {
	m, err := v.samlMesh()
	if err != nil {
		return err
	}
	body, err := m.Metadata()
	if err != nil {
		return err
	}
	h := v.Writer.Header()
	h.Set(page.ResponseHeader, "saml_metadata")
	h.Set("Content-Type", "application/samlmetadata+xml")
	h.Set("X-Content-Type-Options", "nosniff")
	_, _ = v.Writer.Write(body) // fails only if the client has disconnected
	return nil
}

var samlFormPage = lazy.Parse(page.Parse, `{{define "title"}}{{.Title}}{{end}}
{{define "body"}}<h1>{{.Title}}</h1>{{template "message" .Message}}
<form method="post" action="{{.Form.Address}}">{{range $name, $value := .Form.Fields}}<input type="hidden" name="{{$name}}" value="{{$value}}">{{end}}<button type="submit">Continue</button></form>{{end}}`) // never written

func writeSAMLForm(w http.ResponseWriter, p *idpclient.Provider, form *saml.Form) {
	writeForm(w, "sign_in", page.Message{Title: "Sign in with " + p.Name}, form)
}

// writeForm shows a message, and a button that sends the form to the provider.
func writeForm(w http.ResponseWriter, code string, m page.Message, form *saml.Form) {
	samlFormPage().Write(w, http.StatusOK, code, struct {
		page.Message
		Form *saml.Form
	}{m, form}, "https:") // the provider may redirect to any site
}

// askSAML sends the browser to a SAML provider.
func (v *visit) askSAML(p *idpclient.Provider, id string, a attempt) error {
	m, err := v.samlMesh()
	if err != nil {
		return err
	}
	// The state holds only the attempt's ID, because SAML limits RelayState to 80 bytes.
	to, form, err := m.SignIn(p.SAML, p.SAMLRequest(v.View, a.asked(), id))
	switch {
	case err != nil:
		return err
	case form != nil:
		writeSAMLForm(v.Writer, p, form)
	default:
		v.Redirect("sign_in", to)
	}
	return nil
}

// samlCallback handles a SAML provider's response, which is posted to /.iapmesh/callback.
func (v *visit) samlCallback() error {
	// Double the limit to leave room for URL escaping.
	v.HTTP.Body = http.MaxBytesReader(v.Writer, v.HTTP.Body, 2*saml.MaxAnswer)
	if err := v.HTTP.ParseForm(); err != nil {
		return cannotFinish(fault.New(fault.Invalid, "callback: form: %w", err), v.PortalLink()...)
	}
	answer, id := v.HTTP.PostForm.Get("SAMLResponse"), v.HTTP.PostForm.Get("RelayState")
	if answer == "" {
		return v.onlyGet()
	}
	if !v.mayBeOpen(id) {
		v.restartSAML(answer, id)
		return nil
	}
	return v.callback(url.Values{"state": {id}, "code": {answer}})
}

// mayBeOpen reports whether an attempt ID is valid and recent enough that its cookie has not expired.
func (v *visit) mayBeOpen(id string) bool {
	if !validAttemptID(id) {
		return false
	}
	began, err := strconv.ParseInt(id[:8], 16, 64)
	return err == nil && v.cfg.Now().Unix()-began <= int64(attemptLife/time.Second)
}

// restartSAML handles a SAML response that matches no pending attempt, because the sign-in was IdP-initiated
// or took too long. An attacker could send a browser here with a response for the attacker's account, so the
// response is not used. Instead, a new attempt starts, which completes immediately because the user is signed
// in at the provider.
func (v *visit) restartSAML(answer, relayState string) {
	// Administrators can configure the provider to send the URL of the application to open as the RelayState.
	if t, err := web.ParseReturn(v.Host, relayState); err == nil && t.Host != v.Host {
		if _, _, err := t.Route(v.View); err == nil {
			v.Redirect("sign_in", t.URL(v.Port))
			return
		}
	}
	var query url.Values
	if name := v.samlProvider(saml.Issuer(answer)); name != "" {
		query = url.Values{"provider": {name}}
	}
	v.Redirect("sign_in", v.SignInURL(web.PathSignIn, query))
}

// samlProvider returns the name of the provider with this entity ID. It returns "" if no provider or more
// than one matches, because one provider's metadata can claim another's entity ID.
func (v *visit) samlProvider(entityID string) (found string) {
	for name, spec := range v.View.Config.Providers {
		if entityID == "" || !spec.UsesSAML() {
			continue
		}
		if p, err := v.client.Provider(v.HTTP.Context(), spec); err == nil && p.SAML.EntityID() == entityID {
			if found != "" {
				return ""
			}
			found = name
		}
	}
	return found
}
