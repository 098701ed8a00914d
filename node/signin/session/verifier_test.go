package session_test

import (
	"context"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

func TestVerifiedSessionEqualsMintedSession(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	token, minted := m.signIn("eu")
	verified, err := m.verifier().Verify(m.view, m.route("payroll"), token)
	if err != nil {
		t.Fatal(err)
	}

	if diff := cmp.Diff(minted, verified, cmpopts.IgnoreUnexported(session.Session{}),
		cmpopts.EquateApproxTime(0)); diff != "" {
		t.Errorf("sessions differ (-minted +verified):\n%s", diff)
	}

	want := &session.Session{
		Identity: ana(), ID: minted.ID, Minted: m.at, KID: m.kid("eu"), MintingNode: "eu", MintingKey: "key-of-eu",
		IssuedAt: m.now, Expires: m.now.Add(time.Hour), SignedInAt: m.now, CheckedAt: m.now,
	}
	if diff := cmp.Diff(want, verified, cmpopts.IgnoreUnexported(session.Session{}),
		cmpopts.EquateApproxTime(0)); diff != "" {
		t.Errorf("verified session differs (-want +got):\n%s", diff)
	}
}

// Each case changes the view after a valid token was minted. The token is verified both with its signature
// in the cache and without.
func TestVerifyAppliesViewChangesToCachedAndUncachedTokens(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		change func(m *mesh, s *session.Session)
		want   error // nil if the token stays valid
	}{
		"nothing": {func(m *mesh, _ *session.Session) { m.commit(func(*keyring.Contents) {}) }, nil},
		"session revoked": {func(m *mesh, s *session.Session) { m.revoke(keyring.RevokeSession, s.ID, false) },
			session.ErrRevoked},
		"other session": {func(m *mesh, s *session.Session) {
			m.revoke(keyring.RevokeSession, s.ID+"x",
				false)
		}, nil},
		"user revoked": {func(m *mesh, s *session.Session) {
			m.revoke(keyring.RevokeSubject,
				s.Identity.Subject, false)
		}, session.ErrRevoked},
		"user blocked": {func(m *mesh, s *session.Session) {
			m.revoke(keyring.RevokeSubject,
				s.Identity.Subject, true)
		}, session.ErrRevoked},
		"other user": {func(m *mesh, _ *session.Session) {
			m.revoke(keyring.RevokeSubject, "okta/00u2",
				true)
		}, nil},
		"node quarantined": {func(m *mesh, _ *session.Session) { m.setEUNodeState(keyring.NodeQuarantined) },
			session.ErrRevoked},
		"node revoked": {func(m *mesh, _ *session.Session) { m.setEUNodeState(keyring.NodeRevoked) },
			session.ErrRevoked},
		"node left":            {func(m *mesh, _ *session.Session) { m.setEUNodeState(keyring.NodeLeft) }, nil},
		"node expired":         {func(m *mesh, _ *session.Session) { m.setEUNodeState(keyring.NodeExpired) }, nil},
		"node state not known": {func(m *mesh, _ *session.Session) { m.setEUNodeState("") }, session.ErrInvalid},
		"node gone": {func(m *mesh, _ *session.Session) {
			m.commit(func(c *keyring.Contents) { delete(c.Nodes, "eu") })
		}, session.ErrInvalid},
		"node no proxy": {func(m *mesh, _ *session.Session) {
			m.editNode("eu", func(n *keyring.Node) { n.Roles = []keyring.Role{keyring.RoleControl} })
		}, session.ErrInvalid},
		"selector narrowed": {func(m *mesh, _ *session.Session) {
			m.editNode("eu", func(n *keyring.Node) { n.RouteSelector = "payroll" })
		}, session.ErrInvalid},
		"key announced":   {func(m *mesh, _ *session.Session) { m.setEUKeyState(keyring.SigningAnnounced) }, nil},
		"key verify only": {func(m *mesh, _ *session.Session) { m.setEUKeyState(keyring.SigningVerifyOnly) }, nil},
		"key retired": {func(m *mesh, _ *session.Session) { m.setEUKeyState(keyring.SigningRetired) },
			session.ErrInvalid},
		"key revoked": {func(m *mesh, _ *session.Session) { m.setEUKeyState(keyring.SigningRevoked) },
			session.ErrRevoked},
		"key is another": {func(m *mesh, _ *session.Session) {
			m.editKey(m.kid("eu"), func(k *keyring.SigningKey) { k.PublicKey = m.records.Nodes["bill"].PublicKey })
		}, session.ErrInvalid},
		"key signs assertions": {func(m *mesh, _ *session.Session) {
			m.editKey(m.kid("eu"), func(k *keyring.SigningKey) { k.Kind = keyring.SigningAssertion })
		}, session.ErrInvalid},
		"key gone": {func(m *mesh, _ *session.Session) {
			m.commit(func(c *keyring.Contents) { delete(c.SigningKeys, m.kid("eu")) })
		}, session.ErrInvalid},
		"issuer changed": {func(m *mesh, _ *session.Session) {
			m.apply(strings.Replace(settingsYAML, "https://mesh.", "https://other.", 1) + routesYAML)
		}, session.ErrInvalid},
		"expired": {func(m *mesh, s *session.Session) { m.now = s.Expires.Add(keyring.Skew) },
			session.ErrExpired},
		"within the skew":  {func(m *mesh, s *session.Session) { m.now = s.Expires.Add(keyring.Skew - 1) }, nil},
		"before its issue": {func(m *mesh, s *session.Session) { m.now = s.IssuedAt.Add(-keyring.Skew) }, nil},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newMesh(t)
			token, s := m.signIn("eu")
			cached := m.verifier()
			if _, err := cached.Verify(m.view, m.route("billing"), token); err != nil {
				t.Fatal(err)
			}

			tc.change(m, s)
			for how, v := range map[string]*session.Verifier{"cached": cached, "cold": m.verifier()} {
				for range 2 { // the second result is memoized for this view
					_, err := v.Verify(m.view, m.route("billing"), token)
					if !errors.Is(err, tc.want) {
						t.Errorf("Verify (%s): got error %v, want %v", how, err, tc.want)
					}
					if tc.want != nil && !fault.Is(err, fault.Unauthenticated) {
						t.Errorf("Verify (%s): error kind = %v, want Unauthenticated", how, fault.KindOf(err))
					}
					if name == "selector narrowed" {
						continue // the mesh's own pages belong to no route
					}
					if _, err := v.Identify(m.view, token); !errors.Is(err, tc.want) {
						t.Errorf("Identify (%s): got error %v, want %v", how, err, tc.want)
					}
				}
			}
		})
	}
}

func (m *mesh) setEUNodeState(s keyring.NodeState) {
	m.editNode("eu", func(n *keyring.Node) { n.State, n.StateSince = s, m.now })
}

func (m *mesh) setEUKeyState(s keyring.SigningState) {
	m.editKey(m.kid("eu"), func(k *keyring.SigningKey) { k.State = s })
}

// A revocation applies by revision: a session minted at or after it is valid, unless the user is blocked.
func TestSignInAfterRevocationIsValidUnlessBlocked(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	old, _ := m.signIn("eu")
	m.revoke(keyring.RevokeSubject, ana().Subject, false)
	fresh, s := m.signIn("eu")

	v := m.verifier()
	if _, err := v.Verify(m.view, m.route("billing"), old); !errors.Is(err, session.ErrRevoked) {
		t.Errorf("session minted before the revocation: got error %v, want ErrRevoked", err)
	}
	if _, err := v.Verify(m.view, m.route("billing"), fresh); err != nil || s.Minted != m.at {
		t.Errorf("session minted at the revocation's revision: got error %v, want it accepted with that revision", err)
	}

	m.revoke(keyring.RevokeSubject, ana().Subject, true)
	if _, err := v.Verify(m.view, m.route("billing"), fresh); !errors.Is(err, session.ErrRevoked) {
		t.Errorf("session of a blocked user: got error %v, want ErrRevoked", err)
	}
}

func TestSessionIsValidOnlyOnMintingNodesRoutes(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	token, _ := m.signIn("bill")
	v := m.verifier()

	for range 2 {
		if _, err := v.Verify(m.view, m.route("billing"), token); err != nil {
			t.Errorf("Verify on the minting node's route: got error %v, want none", err)
		}
		if _, err := v.Verify(m.view, m.route("payroll"), token); !errors.Is(err, session.ErrInvalid) {
			t.Errorf("Verify on another route: got error %v, want ErrInvalid", err)
		}
	}

	if _, err := v.Verify(m.view, nil, token); !errors.Is(err, session.ErrInvalid) {
		t.Errorf("Verify without a route: got error %v, want ErrInvalid", err)
	}
	if s, err := v.Identify(m.view, token); err != nil || s.Identity.Subject != ana().Subject {
		t.Errorf("Identify: got error %v, want ana's session", err)
	}
}

// When the minting node's provisioning key changes, the cache returns a new Session. The old Session is not
// modified, because callers may still hold it.
func TestCachedSessionIsReplacedWhenMintersProvisioningKeyChanges(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	token, _ := m.signIn("eu")
	v := m.verifier()
	before, err := v.Verify(m.view, m.route("billing"), token)
	if err != nil {
		t.Fatal(err)
	}

	m.commit(func(*keyring.Contents) {})
	if same, _ := v.Verify(m.view, m.route("billing"), token); same != before {
		t.Error("Verify returned a new Session although nothing changed, want the cached one")
	}

	m.editNode("eu", func(n *keyring.Node) { n.ProvisioningKey = "another" })
	after, err := v.Verify(m.view, m.route("billing"), token)
	if err != nil || after.MintingKey != "another" || before.MintingKey != "key-of-eu" {
		t.Errorf("Verify error %v; MintingKey of the old session %q and of the new one %q, want \"key-of-eu\" and \"another\"",
			err, before.MintingKey, after.MintingKey)
	}
}

func TestAwaitWaitsForViewWithNewerKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // a busy machine could exceed Await's real limit of half a second
		m := newMesh(t)
		old := m.view
		m.join("new", "")
		token, _ := m.signIn("new")
		v := m.verifier()

		_, err := v.Verify(old, m.route("billing"), token)
		var unknown *session.UnknownKeyError
		if !errors.As(err, &unknown) || !unknown.Newer || unknown.KID != m.kid("new") || unknown.Needs != m.at {
			t.Fatalf("Verify with the old view: got error %v, want an UnknownKeyError for a newer key at revision %v",
				err, m.at)
		}
		if !fault.Is(err, fault.Unavailable) || errors.Is(err, session.ErrInvalid) {
			t.Errorf("error kind = %v, want Unavailable so that the user is not sent to sign in", fault.KindOf(err))
		}

		source, commit := m.source(old)
		arrived := make(chan *state.View, 1)
		go func() {
			view, err := v.Await(t.Context(), source, err)
			if err != nil {
				t.Errorf("Await: %v", err)
			}
			arrived <- view
		}()
		synctest.Wait()
		if len(arrived) != 0 {
			t.Error("Await returned before the new view arrived")
		}

		commit(m.view)
		view := <-arrived
		if view == nil {
			t.FailNow()
		}
		if _, err := v.Verify(view, m.route("billing"), token); err != nil {
			t.Errorf("Verify with the awaited view: got error %v, want none", err)
		}
	})
}

func TestAwaitReturnsPermanentErrorsUnchanged(t *testing.T) {
	t.Parallel()
	for _, err := range []error{session.ErrExpired, &session.UnknownKeyError{KID: "k"}} {
		if view, got := session.NewVerifier(session.Config{}).Await(t.Context(), stalledSource{}, err); !errors.Is(got,
			err) || view != nil {
			t.Errorf("Await with error %v returned error %v, want the same error and no view", err, got)
		}
	}
}

// stalledSource is a view source that never reaches the requested revision.
type stalledSource struct{}

func (stalledSource) WaitRevision(ctx context.Context, _ revision.Revision) (*state.View, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

// Forged token headers must not pile up requests, so calls beyond a limit return without waiting.
func TestAwaitLimitsConcurrentWaiters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v := session.NewVerifier(session.Config{})
		asked := &session.UnknownKeyError{KID: "k", Newer: true, Needs: revision.Revision{Epoch: 9}}
		began := time.Now()

		var wg sync.WaitGroup
		var atOnce atomic.Int64
		for range 300 {
			wg.Go(func() {
				if _, err := v.Await(t.Context(), stalledSource{}, asked); !errors.Is(err, asked) {
					t.Errorf("Await: got error %v, want the original UnknownKeyError", err)
				}
				if time.Since(began) == 0 {
					atOnce.Add(1)
				}
			})
		}
		wg.Wait()

		if n := atOnce.Load(); n != 300-256 {
			t.Errorf("calls that returned without waiting = %d, want 44 (300 minus the limit of 256)", n)
		}
		if took := time.Since(began); took != 500*time.Millisecond {
			t.Errorf("the waiting calls took %s, want 500ms", took)
		}
	})
}

func TestUnknownKeyFromOldRevisionIsUnauthenticated(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	token, _ := m.signIn("eu")
	m.commit(func(c *keyring.Contents) { delete(c.SigningKeys, m.kid("eu")) })

	_, err := m.verifier().Verify(m.view, m.route("billing"), token)
	var unknown *session.UnknownKeyError
	if !errors.As(err, &unknown) || unknown.Newer || !fault.Is(err, fault.Unauthenticated) {
		t.Errorf("Verify: got error %v, want an UnknownKeyError of kind Unauthenticated that is not Newer", err)
	}
}

// Evicting entries from a full cache must not change any result.
func TestCacheEvictionDoesNotChangeVerifyResults(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	registry := prometheus.NewPedanticRegistry()
	v := session.NewVerifier(session.Config{Now: m.clock, CacheSize: 8, Registerer: registry})
	tokens := make([]string, 40)
	for i := range tokens {
		tokens[i], _ = m.signIn("eu")
	}

	for range 2 {
		for i, token := range tokens {
			if _, err := v.Verify(m.view, m.route("billing"), token); err != nil {
				t.Fatalf("Verify of token %d: %v", i, err)
			}
			m.now = m.now.Add(time.Second)
		}
	}

	recent := 0
	for range v.Recent(time.Hour) {
		recent++
	}
	if recent != 8 {
		t.Errorf("cached sessions = %d, want the cache size of 8", recent)
	}
	if n, err := testutil.GatherAndCount(registry, "iapmesh_session_cache_hits_total",
		"iapmesh_session_cache_misses_total"); n != 2 || err != nil {
		t.Errorf("cache metrics: %d series, error %v; want 2 series", n, err)
	}
}

// Goroutines alternate between two views, and each call must get the result for the view that it passed.
func TestConcurrentVerifyCallsEachUseTheirOwnView(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	token, s := m.signIn("eu")
	good := m.view
	bad := m.revoke(keyring.RevokeSession, s.ID, false)
	v := m.verifier()
	route := m.route("billing")

	var wg sync.WaitGroup
	for worker := range 4 {
		wg.Go(func() {
			for i := range 2000 {
				view, want := good, error(nil)
				if (i+worker)%2 == 0 {
					view, want = bad, session.ErrRevoked
				}
				if _, err := v.Verify(view, route, token); !errors.Is(err, want) {
					t.Errorf("Verify: got error %v, want %v", err, want)
					return
				}
			}
		})
	}
	wg.Wait()
}
