package resource_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
)

func TestTheConsoleHasAHostThatNoProxyServes(t *testing.T) {
	t.Parallel()
	const rest = `
---
{kind: IdentityProvider, name: okta, oidc: {issuer: "https://okta.example.com", client_id: mesh}}
---
{kind: Route, name: wiki, hosts: [wiki.example.com, "*.apps.example.com"], path: /docs, upstreams: [{url: "http://10.0.0.1"}]}`
	for console, want := range map[string]string{
		"hosts: [console.example.com], owners: [okta/platform]":      "",
		"hosts: [auth.example.com], owners: [okta/platform]":         "proxies serve auth.example.com for sign-in",
		"hosts: [wiki.example.com], owners: [okta/platform]":         "for Route/wiki",
		"hosts: [console.apps.example.com], owners: [okta/platform]": "for Route/wiki",
		`hosts: ["*.example.org"], owners: [okta/platform]`:          "must be a single lowercase host name",
		"hosts: [console.example.com]":                               "nobody could sign in",
		"owners: [okta/platform]":                                    "console.hosts: is required",
		"hosts: [console.example.com], owners: [platform]":           "PROVIDER/GROUP",
		"hosts: [console.example.com], viewers: [otka/platform]":     `no IdentityProvider "otka"`,
	} {
		docs, err := resource.Parse("mesh.yaml", []byte(`{kind: Settings, name: mesh, issuer: "https://auth.example.com", `+
			"sign_in_host: auth.example.com, console: {"+console+"}}"+rest))
		if err == nil {
			_, err = resource.Compile(docs, nil)
		}
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", console, err, want)
		}
	}
}
