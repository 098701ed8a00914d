package idpsuite_test

import (
	"crypto/hmac"
	"crypto/sha1"
	"encoding/base32"
	"encoding/binary"
	"fmt"
	"net/http"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// totpSecret is the secret of every user's authenticator app. A macro in the configuration enrolls it.
const totpSecret = "12345678901234567890"

// lemonLDAP is LemonLDAP::NG, configured as in docs/identity-providers/lemonldap.md.
type lemonLDAP struct{ *portal }

func startLemonLDAP(t *testing.T, mesh *nodetest.Mesh) provider {
	plack, node := newDaemon(t, "liblemonldap-ng-portal-perl"), mesh.In(region)
	l := lemonLDAP{newPortal(t, mesh, plack)}

	plack.generateKey()
	escape := strings.NewReplacer("\n", `\n`).Replace
	plack.configure("lemonldap", map[string]string{
		"URL":            l.url,
		"LDAP":           l.ldapURL(),
		"TOTP":           base32.StdEncoding.EncodeToString([]byte(totpSecret)),
		"KEY":            escape(plack.run("openssl", "pkey", "-in", "idp.key")),
		"PUBLIC_KEY":     escape(plack.run("openssl", "pkey", "-in", "idp.key", "-pubout")),
		"CLIENT_ID":      clientID,
		"CLIENT_SECRET":  nodetest.ClientSecret,
		"REDIRECT_URIS":  node.URL(nodetest.SignInHost, "/.iapmesh/callback") + " " + node.Console("/.iapmesh/callback"),
		"SIGNED_OUT_URI": node.URL(nodetest.SignInHost, "/.iapmesh/sign_out/complete"),
	})

	plack.start(exec.Command("plackup", "-E", "deployment", "--listen", plack.address,
		"/usr/share/lemonldap-ng/portal/htdocs/index.psgi"), "LLNG_DEFAULTCONFFILE="+plack.path("lemonldap-ng.ini"))
	return l
}

func (lemonLDAP) traits() traits {
	return traits{
		name: "lemonldap", title: "[LemonLDAP::NG](lemonldap.md)", staff: "staff", class: "loa-4",
		refreshes: true, mfa: true, cachesAccounts: true, acceptsSignOut: true,
	}
}

func (l lemonLDAP) yaml() string {
	return fmt.Sprintf(`kind: IdentityProvider
name: lemonldap
mfa_acr: [loa-4]
oidc:
  issuer: %s/
  client_id: %s
  client_secret: {secret: dev-client}
  scopes: [openid, email, profile, groups]
  access_type: offline
  ca: %q
`, l.url, clientID, l.mesh.CertPEM())
}

func (l lemonLDAP) fillIn(b *dev.Browser, page *http.Response, name string) *http.Response {
	for _, form := range l.forms(page) {
		_, asksForCode := form.Fields["code"]
		switch {
		case form.Password:
			if !l.enterPassword(page, form, "user", name) {
				return nil
			}
		case asksForCode:
			form.Fields["code"] = totp(l.mesh.Now())
		case form.Fields["confirm"] == "": // users confirm reauthentication and logout
			continue
		}
		return l.submit(b, page, form)
	}
	return nil
}

func (l lemonLDAP) signOut(b *dev.Browser) *http.Response { return l.get(b, "/?logout=1") }

// totp returns the code that an authenticator app shows (RFC 6238).
func totp(now time.Time) string {
	mac := hmac.New(sha1.New, []byte(totpSecret))
	mac.Write(binary.BigEndian.AppendUint64(nil, uint64(now.Unix()/30)))
	sum := mac.Sum(nil)

	truncated := binary.BigEndian.Uint32(sum[sum[len(sum)-1]&0xf:]) & 0x7fffffff
	return fmt.Sprintf("%06d", truncated%1_000_000)
}
