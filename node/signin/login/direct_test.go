package login_test

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/node/signin/login"
)

// A compromised proxy has the mesh's SAML key, so it can reuse the ID of a console request and have the
// provider send the response to the sign-in host. The console must reject such a response. The console's
// own tests cover OpenID Connect.
func TestSAMLResponseIsValidOnlyAtItsDestination(t *testing.T) {
	t.Parallel()
	const console = "https://console.localhost"
	mesh := newTestMesh(t)
	p := mesh.samlProvider("")
	signInHost := strings.TrimSuffix(mesh.url("eu", "auth", "/"), "/")
	metadata := body(t, mesh.user().get(mesh.url("eu", "auth", "/.iapmesh/saml")))
	p.ServeHTTP(httptest.NewRecorder(), httptest.NewRequest(http.MethodPut, "/services/mesh", strings.NewReader(
		strings.Replace(metadata, "</SPSSODescriptor>", `<AssertionConsumerService index="9" Location="`+console+
			login.PathCallback+`" Binding="urn:oasis:names:tc:SAML:2.0:bindings:HTTP-POST"/></SPSSODescriptor>`, 1))))

	d, view := login.NewDirect(mesh.regions["eu"].secrets, slog.New(slog.DiscardHandler), mesh.now), mesh.views.Load()
	d.Patient()

	for sentTo, counts := range map[string]bool{console: true, signInHost: false} {
		q, err := d.NewQuestion(t.Context(), view, "corp", console, false)
		if err != nil {
			t.Fatal(err)
		}
		asked, w := q, httptest.NewRecorder()
		asked.Attempt.Redirect = sentTo + login.PathCallback
		if err := d.Ask(w, httptest.NewRequest(http.MethodGet, "/", nil), view, asked); err != nil {
			t.Fatal(err)
		}

		forms, err := dev.Forms(p.answer(mesh.user(), w.Header().Get("Location")))
		if err != nil || len(forms) != 1 || forms[0].Action != asked.Attempt.Redirect {
			t.Fatalf("the provider's response has the forms %+v (error %v), want one that posts to the requested callback",
				forms, err)
		}

		back := httptest.NewRequest(http.MethodPost, login.PathCallback, strings.NewReader(url.Values{
			"RelayState": {forms[0].Fields["RelayState"]}, "SAMLResponse": {forms[0].Fields["SAMLResponse"]}}.Encode()))
		back.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		reply, err := login.ReadReply(w, back)
		if err != nil {
			t.Fatal(err)
		}

		if who, err := d.Verify(t.Context(), view, q, reply); slices.Contains(who.Groups, "corp/hr") != counts {
			t.Errorf("Verify of a response sent to %s = %+v, %v, want accepted = %v", sentTo, who, err, counts)
		}
	}
}
