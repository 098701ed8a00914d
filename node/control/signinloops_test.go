package control_test

import (
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/samltest"
)

func inlineMetadata(signInURL string) string {
	block, rest := pem.Decode(samltest.Key())
	for block.Type != "CERTIFICATE" {
		block, rest = pem.Decode(rest)
	}

	return fmt.Sprintf(`saml: {metadata: '<EntityDescriptor xmlns="urn:oasis:names:tc:SAML:2.0:metadata" `+
		`entityID="idp"><IDPSSODescriptor><KeyDescriptor><KeyInfo xmlns="http://www.w3.org/2000/09/xmldsig#">`+
		`<X509Data><X509Certificate>%s</X509Certificate></X509Data></KeyInfo></KeyDescriptor>`+
		`<SingleSignOnService Binding="urn:oasis:names:tc:SAML:2.0:bindings:HTTP-Redirect" Location=%q/>`+
		`</IDPSSODescriptor></EntityDescriptor>'}`, base64.StdEncoding.EncodeToString(block.Bytes), signInURL)
}

func TestApplyWarnsOfIdentityProviderSignInLoop(t *testing.T) {
	t.Parallel()
	const (
		idp   = "\n---\nkind: IdentityProvider\nname: sso\n"
		route = "\n---\nkind: Route\nname: r\nhosts: [sso.example.com]\nanswer: {status: 200}\n"
		own   = route + "identity_providers: [sso]\n"
	)
	issuer := func(url string) string { return idp + "oidc: {client_id: c, issuer: '" + url + "'}" }
	public := func(path string) string {
		return "{kind: Route, name: public, hosts: [sso.example.com], answer: {status: 200}, " +
			"allow: [{anyone: true}], path: " + path + "}"
	}

	w := start(t)
	for _, step := range []struct {
		name, yaml string
		warns      bool
	}{
		{"no route", provider + issuer("https://sso.example.com/realm/"), false},
		{"new route", own, true},
		{"unchanged", own, false},
		{"public", own + "allow: [{anyone: true}]", false},
		{"public at the issuer", own + "allow: [{anyone: true, paths: [/realm/]}]", false},
		{"public elsewhere", own + "allow: [{anyone: true, paths: [/health/]}]", true},
		{"public to a network", own + "allow: [{anyone: true, ips: [10.0.0.0/8]}]", false},
		{"another provider", route + "identity_providers: [okta]", false},
		{"only /admin", own + "path: /admin", false},
		{"another port", own + issuer("https://sso.example.com:5556"), false},
		{"provider moves", issuer("https://SSO.example.com/realm"), true},
		{"public route in front", public("/realm"), false},
		{"public route moves away", public("/other"), true},
		{"SAML metadata URL", idp + "saml: {metadata_url: 'https://sso.example.com/metadata'}", true},
		{"inline SAML metadata", idp + inlineMetadata("https://sso.example.com/sso"), true},
		{"SAML elsewhere", idp + inlineMetadata("https://other.example.com/sso"), false},
	} {
		applied, err := w.Apply(t.Context(), "admin/ana", apply(t, strings.TrimPrefix(step.yaml, "\n---\n")))
		must.Do(t, err)

		warns := strings.Contains(strings.Join(applied.Warnings, "\n"), "sso behind its own sign-in")
		if warns != step.warns {
			t.Errorf("%s: warnings = %q, want the sign-in loop warning: %v", step.name, applied.Warnings, step.warns)
		}
	}
}
