package session_test

import (
	"errors"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

func TestRevokedTokenErrorNamesCallerOnlyIfSignerIsTrusted(t *testing.T) {
	t.Parallel()
	type step func(*mesh, *session.Session)
	revoke := func(m *mesh, s *session.Session) { m.revoke(keyring.RevokeSession, s.ID, false) }
	block := func(m *mesh, s *session.Session) { m.revoke(keyring.RevokeSubject, s.Identity.Subject, true) }
	signOut := func(m *mesh, s *session.Session) {
		m.commit(func(c *keyring.Contents) {
			c.Revocations[keyring.RevokeSession][s.ID] = &keyring.Revocation{Kind: keyring.RevokeSession,
				Value: s.ID, By: "node/eu", Revision: m.at}
		})
	}
	expire := func(m *mesh, _ *session.Session) { m.now = m.now.Add(3 * time.Hour) }
	quarantineSigner := func(m *mesh, s *session.Session) {
		m.editNode(s.MintingNode, func(n *keyring.Node) { n.State = keyring.NodeQuarantined })
	}
	revokeKey := func(m *mesh, s *session.Session) {
		m.editKey(s.KID, func(k *keyring.SigningKey) { k.State = keyring.SigningRevoked })
	}

	for name, tc := range map[string]struct {
		signer  string
		steps   []step
		want    error
		named   bool
		blocked string
	}{
		"revoked":                  {"eu", []step{revoke}, session.ErrRevoked, true, ""},
		"blocked":                  {"eu", []step{block}, session.ErrRevoked, true, "user"},
		"blocked and expired":      {"eu", []step{block, expire}, session.ErrExpired, true, "user"},
		"revoked and expired":      {"eu", []step{revoke, expire}, session.ErrExpired, true, ""},
		"signed out":               {"eu", []step{signOut}, session.ErrRevoked, true, ""},
		"only expired":             {"eu", []step{expire}, session.ErrExpired, false, ""},
		"quarantined signer":       {"eu", []step{block, quarantineSigner}, session.ErrRevoked, false, ""},
		"revoked key":              {"eu", []step{block, revokeKey, expire}, session.ErrExpired, false, ""},
		"signer for another route": {"bill", []step{block}, session.ErrRevoked, false, ""},
	} {
		t.Run(name, func(t *testing.T) {
			m := newMesh(t)
			token, s := m.signIn(tc.signer)
			for _, do := range tc.steps {
				do(m, s)
			}

			_, err := m.verifier().Verify(m.view, m.route("payroll"), token)

			caller, named := errors.AsType[*auditfacts.CallerError](err)
			if !errors.Is(err, tc.want) || named != tc.named {
				t.Fatalf("error = %v, named = %v; want %v, %v", err, named, tc.want, tc.named)
			}
			want := auditfacts.RevokedSession{ID: s.ID, Email: s.Identity.Email, Blocked: tc.blocked,
				SignedOut: name == "signed out",
				Expired:   tc.blocked == "" && errors.Is(tc.want, session.ErrExpired)}
			if named && (caller.Subject != s.Identity.Subject || *caller.Revoked != want) {
				t.Errorf("caller = %s %+v, want %s %+v", caller.Subject, caller.Revoked, s.Identity.Subject, want)
			}
		})
	}
}

func TestLoweringSessionMaxEndsOlderSessions(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	token, _ := m.signIn("eu")
	m.now = m.now.Add(20 * time.Minute)

	for limit, want := range map[string]error{"30m": nil, "10m": session.ErrExpired} {
		m.apply(settingsYAML + "session: {token: 5m, recheck: 5m, max: " + limit + "}\n" + routesYAML)
		if _, err := m.verifier().Verify(m.view, m.route("billing"), token); !errors.Is(err, want) {
			t.Errorf("with session.max %s: error = %v, want %v", limit, err, want)
		}
	}
}
