package login_test

import (
	"cmp"
	"context"
	"slices"
	"testing"

	"github.com/crewjam/saml"

	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

func (e *fakeLeader) BelongElsewhere(context.Context, string, []string, string) (bool, error) {
	return e.elsewhere, nil
}

// namedAssertion issues assertions with a fixed SessionIndex and NameID.
type namedAssertion struct{ index, nameID, format string }

func (a namedAssertion) MakeAssertion(r *saml.IdpAuthnRequest, session *saml.Session) error {
	named := *session
	named.Index, named.NameID, named.NameIDFormat = a.index, a.nameID, a.format
	return saml.DefaultAssertionMaker{}.MakeAssertion(r, &named)
}

func TestSAMLLogoutForUnknownAssertionEndsOnlyMatchingBrowser(t *testing.T) {
	t.Parallel()
	const transient = string(saml.TransientNameIDFormat)
	for name, tc := range map[string]struct {
		nameID, format  string // from the assertion that signed the browser in; the logout request always names ana
		post, elsewhere bool
		ends            bool
	}{
		"same user":                 {nameID: ana, ends: true},
		"cross-site POST":           {nameID: ana, post: true, ends: true},
		"another user":              {nameID: mallory},
		"transient":                 {nameID: "_1", format: transient, ends: true},
		"another browser's session": {nameID: "_1", format: transient, elsewhere: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			p := mesh.samlProvider("\n  subject_attribute: urn:oid:0.9.2342.19200300.100.1.1")
			if tc.post {
				p.register("bindings:HTTP-Redirect", "bindings:none")
			}
			mesh.leader.elsewhere = tc.elsewhere
			p.leaderListens()

			u, hr := mesh.user(), mesh.url("eu", "billing.shop", "/")
			p.IDP.AssertionMaker = namedAssertion{"first", tc.nameID, cmp.Or(tc.format, string(saml.PersistentNameIDFormat))}
			mesh.expectSignedIn(u.form(p.answer(u, hr), nil))
			kept := <-mesh.leader.kept

			// Start a newer session at the provider, whose assertion never reaches the mesh.
			p.IDP.AssertionMaker = saml.DefaultAssertionMaker{}
			other := mesh.user()
			p.answer(other, hr)
			other.stopAt("/.iapmesh/saml/sign_out")
			if request := other.get(p.server.URL + "/logout"); tc.post {
				// The cookie is SameSite=Lax, so a browser omits it from a cross-site POST.
				u.setCookie(mesh.url("eu", "auth", "/"), session.CookiePrefix+"account", "")
				u.form(request, nil)
			} else {
				u.get(request.Header.Get("Location"))
			}

			who := mesh.leader.endedSessions
			if len(who) == 0 || slices.Contains(who, signins.Who{Session: kept.ProviderSession}) != tc.ends {
				t.Errorf("ended sessions = %+v, want at least one, and the browser's session %s among them = %v",
					who, kept.ProviderSession, tc.ends)
			}
		})
	}
}
