package session_test

import (
	"errors"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

func TestMCPAccessTokenIsValidOnlyOnItsRoute(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	m.apply(settingsYAML + strings.ReplaceAll(routesYAML, "allow:", "mcp: {}\nallow:"))
	token, made, err := m.minter("eu").Mint(m.view, session.Grant{Identity: ana(), Host: "billing.example.com",
		Client: "http://localhost/callback", Route: "billing"})
	if err != nil {
		t.Fatal(err)
	}

	v, plain := m.verifier(), *m.route("billing")
	plain.MCP = nil
	for _, cache := range []string{"not cached", "cached"} {
		for name, verify := range map[string]func() (*session.Session, error){
			"as a cookie":          func() (*session.Session, error) { return v.Verify(m.view, m.route("billing"), token) },
			"for the mesh's pages": func() (*session.Session, error) { return v.Identify(m.view, token) },
			"for a sign-out":       func() (*session.Session, error) { return session.Signed(m.view, token, m.now) },
			"on another MCP route": func() (*session.Session, error) {
				return v.VerifyBearer(m.view, m.route("payroll"), token)
			},
			"on its route, without mcp": func() (*session.Session, error) { return v.VerifyBearer(m.view, &plain, token) },
		} {
			if _, err := verify(); !errors.Is(err, session.ErrInvalid) {
				t.Errorf("%s, %s: got error %v, want ErrInvalid", name, cache, err)
			}
		}

		s, err := v.VerifyBearer(m.view, m.route("billing"), token)
		if err != nil || s.Client != made.Client || s.ID != made.ID || s.On("payroll.example.com") == nil {
			t.Fatalf("VerifyBearer on its own route, %s: session %+v, error %v; want the minted session, valid only on its host",
				cache, s, err)
		}
	}

	if !session.IsSession(token, m.view.Config.Settings) {
		t.Error("IsSession(access token) = false, want true so that a proxy does not pass it to an application")
	}

	if _, err := v.VerifyBearer(m.revoke(keyring.RevokeSession, made.ID, false), m.route("billing"), token); !errors.Is(err,
		session.ErrRevoked) {
		t.Errorf("VerifyBearer after the session was revoked: got error %v, want ErrRevoked", err)
	}
}
