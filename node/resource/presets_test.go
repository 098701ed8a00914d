package resource_test

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/node/resource"
)

func TestProviderPresetFillsInDefaults(t *testing.T) {
	t.Parallel()
	const entra = "https://login.microsoftonline.com/9122040d-6c67-4c5b-b112-36a304b66dad/v2.0"
	for name, test := range map[string]struct {
		yaml string // OIDC fields besides the client ID and secret
		want resource.OIDC
	}{
		"google":   {"", resource.OIDC{Issuer: "https://accounts.google.com"}},
		"github":   {"", resource.OIDC{Issuer: "https://github.com"}},
		"entra":    {"issuer: " + entra, resource.OIDC{Issuer: entra, MicrosoftGraph: "https://graph.microsoft.com"}},
		"keycloak": {"issuer: https://k.example", resource.OIDC{Issuer: "https://k.example", GroupsClaim: "realm_access.roles"}},
		"auth0":    {"{issuer: https://a.example, groups_claim: x}", resource.OIDC{Issuer: "https://a.example", GroupsClaim: "x"}},
		"okta":     {"issuer: https://o.example", resource.OIDC{Issuer: "https://o.example"}},
		"dex":      {"issuer: https://a.example", resource.OIDC{Issuer: "https://a.example"}},
		"authelia": {"issuer: https://a.example", resource.OIDC{Issuer: "https://a.example"}},
	} {
		fields := strings.ReplaceAll(strings.Trim(test.yaml, "{}"), ", ", "\n  ")
		docs, err := resource.Parse("mesh.yaml", []byte("kind: IdentityProvider\nname: p\npreset: "+name+
			"\noidc:\n  client_id: c\n  client_secret: {secret: s}\n  "+fields+"\n"))
		if err != nil {
			t.Errorf("preset %s: Parse: %v", name, err)
			continue
		}
		config, err := resource.Compile(docs, nil)
		if err != nil {
			t.Errorf("preset %s: Compile: %v", name, err)
			continue
		}

		test.want.ClientID, test.want.ClientSecret.Secret = "c", "s"
		if diff := cmp.Diff(test.want, config.Providers["p"].OIDC); diff != "" {
			t.Errorf("preset %s: OIDC settings differ (-want +got):\n%s", name, diff)
		}
		if written := docs[0].Spec.(*resource.IdentityProvider); written.OIDC.GroupsClaim == "realm_access.roles" {
			t.Errorf("preset %s: Compile wrote the preset's groups claim into the document, want the document unchanged", name)
		}
	}
}

func TestProviderPresetErrorsExplainWhatIsMissing(t *testing.T) {
	t.Parallel()
	for yaml, want := range map[string]string{
		"preset: keycloack\noidc: {client_id: c, issuer: 'https://k.example'}": `did you mean "keycloak"?`,
		"preset: authentik\noidc: {client_id: c, issuer: 'https://a.example'}": "other OpenID Connect provider, omit preset",
		"preset: keycloak\noidc: {client_id: c}":                               "such as https://HOST/realms/REALM",
		"preset: github\noidc: {client_id: c}":                                 "client_secret: is required for GitHub",
		"oidc: {client_id: c}":                                                 "oidc.issuer",
	} {
		_, err := resource.Parse("mesh.yaml", []byte("kind: IdentityProvider\nname: p\n"+yaml+"\n"))
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Parse(%q): got error %v, want one that contains %q", yaml, err, want)
		}
	}
}
