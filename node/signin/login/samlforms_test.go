package login_test

import (
	"encoding/base64"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"

	"github.com/crewjam/saml/samlidp"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// signInWithPOSTLogout makes the provider send its logout messages by POST, as Okta does
// (https://github.com/SAML-Toolkits/wordpress-saml/issues/121), and returns a signed-in user. If only is
// set, the provider also accepts only POST.
func (p *samlProvider) signInWithPOSTLogout(only bool) *user {
	p.mesh.t.Helper()
	p.register("bindings:HTTP-Redirect", "bindings:none")
	p.onlyForms.Store(only)
	u := p.mesh.user()
	page := p.answer(u, p.mesh.url("eu", "billing.shop", "/"))
	if only {
		page = u.form(page, nil)
	}
	p.mesh.expectSignedIn(u.form(page, nil))
	return u
}

func TestSAMLLogoutResponseIsAcceptedByPOST(t *testing.T) {
	t.Parallel()
	for _, only := range []bool{false, true} {
		mesh := newTestMesh(t)
		p := mesh.samlProvider("")
		u := p.signInWithPOSTLogout(only)

		page := u.signOut("billing.shop")
		if only {
			page = u.form(page, nil)
		} else {
			page = u.get(refreshTarget(page))
		}
		mesh.expectPage(u.form(page, nil), http.StatusOK, "You are signed out of corp, too")
		if sessions, err := p.Store.List("/sessions/"); err != nil || len(sessions) != 0 {
			t.Errorf("POST binding only = %t: sessions at the provider after sign-out = %v (error %v), want none",
				only, sessions, err)
		}
	}
}

func TestSAMLLogoutRequestIsAcceptedByPOST(t *testing.T) {
	t.Parallel()
	for _, only := range []bool{false, true} {
		mesh := newTestMesh(t)
		p := mesh.samlProvider("")
		p.leaderListens()
		u := p.signInWithPOSTLogout(only)
		kept := <-mesh.leader.kept

		asks := u.get(p.server.URL + "/logout")
		forms, err := dev.Forms(asks)
		if err != nil || len(forms) != 1 {
			t.Fatalf("the provider's logout page has %d forms (error %v), want 1", len(forms), err)
		}
		request, err := base64.StdEncoding.DecodeString(forms[0].Fields["SAMLRequest"])
		if err != nil {
			t.Fatal(err)
		}

		for _, text := range []string{strings.Replace(string(request), ana, mallory, 1),
			strings.ReplaceAll(string(request), "ds:Signature", "ds:Other"), strings.Repeat("x", 200<<10)} {
			changed := map[string]string{"SAMLRequest": base64.StdEncoding.EncodeToString([]byte(text))}
			mesh.expectPage(u.form(asks, changed), http.StatusBadRequest, "may still be signed in")
		}

		page := u.form(asks, nil)
		if only {
			page = u.form(page, nil)
		}
		if page.StatusCode != http.StatusOK || !strings.HasPrefix(page.Request.URL.String(), p.server.URL) {
			t.Errorf("POST binding only = %t: the logout ended at %s with status %d, want 200 at the provider; page: %s",
				only, page.Request.URL, page.StatusCode, body(t, page))
		}
		if who := mesh.leader.endedSessions; len(who) != 1 || who[0].Subject != "corp/"+ana || who[0].Session != kept.ProviderSession {
			t.Errorf("POST binding only = %t: ended sessions = %+v, want only ana's session %q",
				only, who, kept.ProviderSession)
		}
	}
}

func TestSAMLGroupValueIsSplitOnlyWithSeparator(t *testing.T) {
	t.Parallel()
	for settings, want := range map[string]bool{"": false, "\n  groups_separator: ';'": true} {
		mesh := newTestMesh(t)
		p := mesh.samlProvider(settings)

		var account samlidp.User
		if err := p.Store.Get("/users/ana", &account); err != nil {
			t.Fatal(err)
		}
		account.Groups = []string{"eng; hr"}
		if err := p.Store.Put("/users/ana", account); err != nil {
			t.Fatal(err)
		}

		u := mesh.user()
		if got := mesh.expectSignedIn(u.form(p.answer(u, mesh.url("eu", "billing.shop", "/")), nil)); got.Allowed != want {
			t.Errorf("with settings %q: identity = %+v, want allowed = %v", settings, got, want)
		}
	}
}

func TestAuthnRequestUsesConfiguredNameIDFormat(t *testing.T) {
	t.Parallel()
	const formats = `Format="urn:oasis:names:tc:SAML:`
	for _, tc := range []struct {
		more   string
		from02 []string // the providers that the mesh had when it was upgraded from release 0.2
		want   string
	}{
		{"\n  name_id_format: persistent", []string{"corp"}, formats + `2.0:nameid-format:persistent"`},
		{"", []string{"corp"}, formats + `1.1:nameid-format:unspecified"`},
		{"", nil, "AllowCreate"},
	} {
		mesh := newTestMesh(t)
		mesh.samlProvider(tc.more).onlyForms.Store(true)

		defaults := state.PutNameIDDefaults(&iapmeshv1.NameIDDefaults{Unspecified: tc.from02})
		view, _ := state.Build([]store.Entry{defaults}, mesh.at)
		view.Keyring, view.Config = mesh.views.Load().Keyring, mesh.config
		mesh.views.newest.Store(view)

		forms, err := dev.Forms(mesh.user().get(mesh.url("eu", "billing.shop", "/")))
		if err != nil || len(forms) != 1 {
			t.Fatalf("the sign-in page has %d forms (error %v), want 1", len(forms), err)
		}
		request, err := base64.StdEncoding.DecodeString(forms[0].Fields["SAMLRequest"])
		if err != nil || !strings.Contains(string(request), "NameIDPolicy "+tc.want) {
			t.Errorf("AuthnRequest = %s (error %v), want a NameIDPolicy with %s", request, err, tc.want)
		}
	}
}

func TestCheckWarnsAboutUnworkableSAMLSettings(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	p := mesh.samlProvider("")
	w := httptest.NewRecorder()
	p.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metadata", http.NoBody))
	metadata := w.Body.String()
	moved := mesh.serve(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if to := r.URL.Query().Get("to"); to != "" {
			http.Redirect(w, r, strings.NewReplacer("HOST", r.Host, "SELF", r.URL.String()).Replace(to), http.StatusFound)
			return
		}
		_, _ = io.WriteString(w, metadata)
	}))

	type provider = resource.IdentityProvider
	redirect := func(to string) func(*provider) {
		return func(p *provider) { p.SAML.MetadataURL = moved.URL + "/?to=" + url.QueryEscape(to) }
	}
	pasted := func(replace ...string) func(*provider) {
		return func(p *provider) { p.SAML = resource.SAML{Metadata: strings.NewReplacer(replace...).Replace(metadata)} }
	}
	const noLimit, limit = "until=", "validUntil="

	for name, test := range map[string]struct {
		change func(*provider)
		want   string
	}{
		"a redirect":            {redirect("/file?download"), ""},
		"to another host":       {redirect(p.server.URL + "/metadata?secret"), `redirects to "` + p.server.URL + `/metadata"`},
		"to http":               {redirect("http://HOST/file"), `redirects to "http://`},
		"without end":           {redirect("SELF"), "more than 5 times"},
		"pasted":                {pasted(limit, noLimit), ""},
		"pasted, with a limit":  {pasted(), "saml.metadata expires on"},
		"expired":               {pasted(limit+`"20`, limit+`"19`), "has expired"},
		"an entry is skipped":   {pasted(limit, noLimit, p.server.URL+"/slo", "/slo"), `sign-out address "/slo"`},
		"a CA for nothing":      {func(p *provider) { ca := p.SAML.CA; pasted(limit, noLimit)(p); p.SAML.CA = ca }, "saml.ca has no effect"},
		"two CAs":               {func(p *provider) { p.OIDC.CA = p.SAML.CA }, "remove oidc.ca"},
		"a claim":               {func(p *provider) { p.OIDC.GroupsClaim = "roles" }, "use saml.groups_attribute"},
		"a format it lacks":     {func(p *provider) { p.SAML.NameIDFormat = "persistent" }, "may refuse persistent"},
		"transient":             {func(p *provider) { p.SAML.NameIDFormat = "transient" }, "saml.subject_attribute"},
		"transient and subject": {func(p *provider) { p.SAML.NameIDFormat, p.SAML.SubjectAttribute = "transient", "uid" }, ""},
	} {
		spec := *mesh.config.Providers["corp"]
		test.change(&spec)
		got := login.Check(t.Context(), &spec, nil)
		if len(got) != min(len(test.want), 1) || !strings.Contains(strings.Join(got, ""), test.want) {
			t.Errorf("%s: Check warnings = %q, want one that contains %q (none if that is empty)", name, got, test.want)
		}
	}
}
