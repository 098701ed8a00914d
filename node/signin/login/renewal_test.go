package login_test

import (
	"errors"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A browser's requests share a renewed token for one minute, but never once that token is itself due for
// renewal. That can happen because tokens may last only a minute, and a virtual machine may have been
// paused.
func TestRequestsShareRenewedTokenWhileFresh(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		life   string
		after  time.Duration
		shared bool
	}{
		"at once":                       {"1h", 0, true},
		"half a minute later":           {"1h", 30 * time.Second, true},
		"two minutes later":             {"1h", 2 * time.Minute, false},
		"past the middle of its life":   {"1m", 45 * time.Second, false},
		"before the middle of its life": {"1m", 15 * time.Second, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			mesh.stopClock()
			mesh.apply(strings.Replace(mesh.yaml(), "regions:", "session: {token: "+tc.life+"}\nregions:", 1))
			mesh.leader.signIn.Store(&iapmeshv1.SignIn{SignedInAt: state.Stamp(mesh.now()), Revision: state.RevisionProto(mesh.at),
				Identity: signins.IdentityProto(identity.Identity{Subject: "dev/ana"})})

			r := mesh.requestWithRenewalCookie()
			renew := func() string {
				t.Helper()
				token, _, err := mesh.regions["eu"].login.Renew(mesh.views.Load(), "billing.localhost", r, nil).Wait(t.Context())
				if err != nil {
					t.Fatal(err)
				}
				return token
			}

			first := renew()
			mesh.clock.Add(int64(tc.after / time.Second))
			if shared := renew() == first; shared != tc.shared {
				t.Errorf("the second renewal returned the same token = %v, want %v", shared, tc.shared)
			}
		})
	}
}

func TestTokenSignedByRevokedKeyIsNotReusedForRenewal(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.stopClock()
	mesh.leader.signIn.Store(&iapmeshv1.SignIn{SignedInAt: state.Stamp(mesh.now()), Revision: state.RevisionProto(mesh.at),
		Identity: signins.IdentityProto(identity.Identity{Subject: "dev/ana"})})
	first, s, err := mesh.startRenewal(mesh.requestWithRenewalCookie()).Wait(t.Context())
	if err != nil {
		t.Fatal(err)
	}

	mesh.commit(func(c *keyring.Contents) {
		revoked := *c.SigningKeys[s.KID]
		revoked.State = keyring.SigningRevoked
		c.SigningKeys[s.KID] = &revoked
	})

	// The proxy has no new key yet, so a new renewal must say "try again".
	if token, _, err := mesh.startRenewal(mesh.requestWithRenewalCookie()).Wait(t.Context()); token == first || !fault.Is(err, fault.Unavailable) {
		t.Errorf("got the same token: %v, and the error %v; want a new renewal", token == first, err)
	}
}

// requestWithRenewalCookie returns a browser request that has a renewal cookie and no session token.
func (mesh *testMesh) requestWithRenewalCookie() *http.Request {
	mesh.t.Helper()
	r, err := http.NewRequestWithContext(mesh.t.Context(), http.MethodGet, mesh.url("eu", "billing", "/"), nil)
	if err != nil {
		mesh.t.Fatal(err)
	}
	r.AddCookie(&http.Cookie{Name: session.RenewalCookie, Value: "S1.secret"})
	return r
}

// While the leader is unavailable, a user who makes a request every few minutes stays signed in, until the
// last check with the identity provider is too old.
func TestTokenIsExtendedBrieflyWithoutLeader(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		age     time.Duration // the age of the token, which lasts an hour
		offline string
		more    time.Duration // how much later the renewed token expires; 0 if there is no renewal
	}{
		"just past the middle":         {31 * time.Minute, "4h", 0},
		"ten minutes before its end":   {50 * time.Minute, "4h", 5 * time.Minute},
		"at its end":                   {60*time.Minute - time.Second, "4h", 15*time.Minute - time.Second},
		"the provider has to be asked": {50 * time.Minute, "0s", 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			mesh.stopClock()
			mesh.apply(strings.Replace(mesh.yaml(), "regions:", "session: {offline: "+tc.offline+"}\nregions:", 1))

			eu := mesh.regions["eu"]
			_, have, err := eu.minter.Mint(mesh.views.Load(), session.Grant{ID: "S1", Host: "billing.localhost",
				Identity: identity.Identity{Subject: "dev/ana"}})
			if err != nil {
				t.Fatal(err)
			}

			mesh.clock.Add(int64(tc.age / time.Second))
			_, next, err := eu.login.Renew(mesh.views.Load(), "billing.localhost", mesh.requestWithRenewalCookie(), have).Wait(t.Context())
			var more time.Duration
			if err == nil {
				more = next.Expires.Sub(have.Expires)
			}

			if more != tc.more {
				t.Errorf("the renewed token expires %s later, want %s (renewal error: %v)", more, tc.more, err)
			}
		})
	}
}

func TestRenewalSucceedsWhileSignInIsStillQueued(t *testing.T) {
	t.Parallel()
	for _, queued := range []bool{true, false} {
		mesh := newTestMesh(t)
		mesh.stopClock()
		eu, view := mesh.regions["eu"], mesh.views.Load()
		_, have, err := eu.minter.Mint(view, session.Grant{ID: "S1", Host: "billing.localhost",
			Identity: identity.Identity{Subject: "dev/ana"}})
		if err == nil && queued {
			err = eu.outbox.SignIn(t.Context(), &iapmeshv1.SignIn{SessionId: "S1"})
		}
		if err != nil {
			t.Fatal(err)
		}

		// The leader is back, and does not know the sign-in.
		mesh.clock.Add(55 * 60)
		mesh.leader.signIn.Store(&iapmeshv1.SignIn{})
		mesh.leader.late.Store(1)
		_, _, err = eu.login.Renew(view, "billing.localhost", mesh.requestWithRenewalCookie(), have).Wait(t.Context())

		if renewed := err == nil; renewed != queued {
			t.Errorf("with the sign-in queued = %t, the renewal returned error %v; want success only if it is queued",
				queued, err)
		}
	}
}

func TestConnectionOnlySessionExtendsWithoutBrowserToken(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.stopClock()
	eu, long := mesh.regions["eu"], mesh.now().Add(-6*time.Hour)
	_, have, err := eu.minter.Mint(mesh.views.Load(), session.Grant{ID: "S1", Host: "billing.localhost",
		Identity: identity.Identity{Subject: "dev/ana"}, SignedInAt: long, CheckedAt: long,
		Open: session.Open{Only: true, Uncheckable: true}})
	if err != nil {
		t.Fatal(err)
	}

	mesh.clock.Add(55 * 60)
	token, next, err := eu.login.Renew(mesh.views.Load(), "billing.localhost", mesh.requestWithRenewalCookie(), have).Wait(t.Context())
	if token != "" || !errors.Is(err, signins.ErrAskBrowser) || next == nil || !next.Expires.After(have.Expires) {
		t.Errorf("Renew = token %q, session %+v, error %v; want no token, a session that expires later, and ErrAskBrowser",
			token, next, err)
	}
}

func TestRenewOpenExtendsSessionWithoutIssuingToken(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.stopClock()
	eu := mesh.regions["eu"]
	_, have, err := eu.minter.Mint(mesh.views.Load(), session.Grant{ID: "S1", Host: "billing.localhost",
		Identity: identity.Identity{Subject: "dev/ana"}})
	if err != nil {
		t.Fatal(err)
	}

	mesh.clock.Add(55 * 60) // the leader stays unavailable
	token, next, _ := eu.login.RenewOpen(mesh.views.Load(), "billing.localhost", mesh.requestWithRenewalCookie(), have).Wait(t.Context())
	if token != "" || next == nil || !next.Expires.After(have.Expires) {
		t.Errorf("RenewOpen = token %q, session %+v; want no token and a session that expires later", token, next)
	}
}
