package resource_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
)

func TestACMEHostsCoversAllConfiguredHosts(t *testing.T) {
	t.Parallel()
	docs, err := resource.Parse("mesh.yaml", []byte(`
kind: Settings
name: mesh
issuer: https://login.example.com
sign_in_host: login.example.com
sign_in_return_hosts: [login.example.org]
acme: {}
---
kind: Route
name: old
hosts: [old.example.com, a.apps.example.com, "*.apps.example.com"]
redirect: https://new.example.com/
`))
	if err != nil {
		t.Fatal(err)
	}
	c, err := resource.Compile(docs, nil)
	if err != nil {
		t.Fatal(err)
	}

	if c.Settings.ACME == nil || !strings.Contains(c.Settings.ACME.Directory(), "letsencrypt.org") {
		t.Errorf("the empty acme setting compiled to %+v, want the Let's Encrypt directory", c.Settings.ACME)
	}

	for name, tc := range map[string]struct {
		wildcards bool
		want      []string
	}{
		"hosts alone":    {false, []string{"a.apps.example.com", "login.example.com", "login.example.org", "old.example.com"}},
		"with wildcards": {true, []string{"*.apps.example.com", "login.example.com", "login.example.org", "old.example.com"}},
	} {
		if got := c.ACMEHosts(tc.wildcards); !slices.Equal(got, tc.want) {
			t.Errorf("%s: ACMEHosts = %q, want %q", name, got, tc.want)
		}
	}

	c.Settings.ACME.Hosts = []string{"old.example.com", "*.apps.example.com"}
	if got, want := c.ACMEHosts(false), []string{"*.apps.example.com", "old.example.com"}; !slices.Equal(got, want) {
		t.Errorf("ACMEHosts with an explicit host list = %q, want %q", got, want)
	}
}

func TestIncompleteACMEExternalAccountIsRejected(t *testing.T) {
	t.Parallel()
	const ca = "directory_url: https://ca.example.com/dir, "

	for acme, want := range map[string]string{
		ca + "external_account: {key_id: k}":                   "set both",
		ca + "external_account: {hmac_key: {secret: eab}}":     "set both",
		"external_account: {key_id: k, hmac_key: {secret: e}}": "set directory_url",
	} {
		docs, err := resource.Parse("mesh.yaml", []byte("kind: Settings\nname: mesh\n"+
			"issuer: https://login.example.com\nsign_in_host: login.example.com\nacme: {"+acme+"}\n"))
		if err == nil {
			_, err = resource.Compile(docs, nil)
		}
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("acme {%s}: got error %v, want one that contains %q", acme, err, want)
		}
	}
}
