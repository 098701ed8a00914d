package idpsuite_test

import (
	"fmt"
	"net/http"
	"net/url"
	"os/exec"
	"testing"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/samltest"
)

// simpleSAMLphp is configured as in docs/identity-providers/simplesamlphp.md.
type simpleSAMLphp struct{ *portal }

func startSimpleSAMLphp(t *testing.T, mesh *nodetest.Mesh) provider {
	php, node := newDaemon(t, "simplesamlphp"), mesh.In(region)
	s := simpleSAMLphp{newPortal(t, mesh, php)}

	php.generateKey()
	php.write("iapmesh.crt", samltest.Key())
	php.configure("simplesamlphp", map[string]string{
		"URL":              s.url,
		"LDAP":             s.ldapURL(),
		"CLASS":            s.traits().class,
		"ENTITY_ID":        "https://" + nodetest.SignInHost + "/.iapmesh/saml",
		"CALLBACK":         node.URL(nodetest.SignInHost, "/.iapmesh/callback"),
		"CONSOLE_CALLBACK": node.Console("/.iapmesh/callback"),
		"LOGOUT_URL":       node.URL(nodetest.SignInHost, "/.iapmesh/saml/sign_out"),
	})

	php.start(exec.Command("php", "-q", "-d", "error_log=/dev/stderr", "-S", php.address,
		"-t", "/usr/share/simplesamlphp/www"), "SIMPLESAMLPHP_CONFIG_DIR="+php.dir)
	return s
}

func (simpleSAMLphp) traits() traits {
	return traits{
		name: "simplesamlphp", title: "[SimpleSAMLphp](simplesamlphp.md)",
		staff: groupDN("staff"), class: "urn:oasis:names:tc:SAML:2.0:ac:classes:Password",
		cachesAccounts: true, acceptsSignOut: true, reportsSignOut: true,
	}
}

func (s simpleSAMLphp) yaml() string {
	return fmt.Sprintf(`kind: IdentityProvider
name: simplesamlphp
saml:
  metadata_url: %s/saml2/idp/metadata.php
  subject_attribute: uid
  ca: %q
`, s.url, s.mesh.CertPEM())
}

func (s simpleSAMLphp) fillIn(b *dev.Browser, page *http.Response, name string) *http.Response {
	for _, form := range s.forms(page) {
		if form.Password && s.enterPassword(page, form, "username", name) {
			return s.submit(b, page, form)
		}
	}
	return nil
}

func (s simpleSAMLphp) signOut(b *dev.Browser) *http.Response {
	return s.get(b, "/saml2/idp/SingleLogoutService.php?ReturnTo="+url.QueryEscape(s.url+"/logout.php"))
}
