package login_test

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// loseLeader makes this moment the proxies' last contact with the leader.
func (mesh *testMesh) loseLeader() {
	mesh.leader.signIn.Store(nil)
	mesh.leaderLostAt.Store(new(mesh.now()))
}

func (mesh *testMesh) viewAge() (time.Duration, bool) {
	at := mesh.leaderLostAt.Load()
	if at == nil {
		return 0, false
	}
	return mesh.now().Sub(*at), true
}

// wantRenewal checks the result of a renewal. A refusal must be temporary, so that a CLI keeps its login.
func (mesh *testMesh) wantRenewal(n *session.Renewal, want bool) {
	mesh.t.Helper()
	if _, _, err := n.Wait(mesh.t.Context()); want && err != nil || !want && !fault.Is(err, fault.Unavailable) {
		mesh.t.Errorf("renewal: got error %v, want success = %t (a failure must be Unavailable)", err, want)
	}
}

func TestOverdueSignInIsNotRenewedWithoutLeader(t *testing.T) {
	t.Parallel()
	tokenStatus := func(status int32) func(*testMesh) {
		return func(mesh *testMesh) { mesh.idps["dev"].tokenStatus.Store(status) }
	}

	for name, tc := range map[string]struct {
		idleMinutes int64 // how long the browser is idle before the leader is lost
		change      func(*testMesh)
		want        bool
	}{
		"not yet overdue":         {59, func(*testMesh) {}, true},
		"overdue":                 {61, func(*testMesh) {}, false},
		"unknown start of outage": {59, func(mesh *testMesh) { mesh.leaderLostAt.Store(nil) }, false},
		"provider is down":        {61, func(mesh *testMesh) { mesh.idps["dev"].down.Store(true) }, true},
		"other provider is down":  {61, func(mesh *testMesh) { mesh.idps["other"].down.Store(true) }, false},
		"token endpoint is down":  {61, tokenStatus(http.StatusServiceUnavailable), true},
		"500 for an invalid code": {61, tokenStatus(http.StatusInternalServerError), false},
		"rate limit":              {61, tokenStatus(http.StatusTooManyRequests), false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			mesh.stopClock()
			r := mesh.idleBrowser("secret")
			mesh.clock.Add(tc.idleMinutes * 60)
			mesh.loseLeader()
			mesh.clock.Add(3600)
			tc.change(mesh)

			mesh.wantRenewal(mesh.startRenewal(r), tc.want)
		})
	}
}

func TestOverdueSignInRenewsOnlyDuringProviderOutage(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.stopClock()
	r := mesh.idleBrowser("secret")
	mesh.clock.Add(2 * 3600)
	mesh.loseLeader()

	for _, down := range []bool{false, true, false} {
		mesh.idps["dev"].down.Store(down)
		mesh.wantRenewal(mesh.startRenewal(r), down)
		mesh.clock.Add(61)
	}
}

func TestUncheckedTokenLifetimeIsCappedAtRecheckInterval(t *testing.T) {
	t.Parallel()
	for recheck, want := range map[string]time.Duration{"1m": time.Minute, "1h": 15 * time.Minute} {
		mesh := newTestMesh(t)
		mesh.stopClock()
		mesh.apply(strings.Replace(mesh.yaml(), "regions:", "session: {recheck: "+recheck+"}\nregions:", 1))
		r := mesh.idleBrowser("secret")
		mesh.clock.Add(2 * 3600)

		if _, s, err := mesh.startRenewal(r).Wait(t.Context()); err != nil || s.Expires.Sub(s.IssuedAt) != want {
			t.Errorf("with recheck %s: renewed session = %+v (error %v), want a lifetime of %s", recheck, s, err, want)
		}
	}
}

func TestOverdueRenewalRequiresTokenUnexpiredAtLeaderLoss(t *testing.T) {
	t.Parallel()
	for lostAfterExpiry, want := range map[int64]bool{-10: true, 10: false} { // in seconds; both values are within the allowed clock skew
		mesh := newTestMesh(t)
		mesh.stopClock()
		eu, checked := mesh.regions["eu"], mesh.now().Add(-2*time.Hour)
		_, have, err := eu.minter.Mint(mesh.views.Load(), session.Grant{ID: "S1", Host: "billing.localhost",
			Identity: identity.Identity{Subject: "dev/ana"}, SignedInAt: checked, CheckedAt: checked, Unchecked: true})
		if err != nil {
			t.Fatal(err)
		}

		mesh.clock.Add(int64(session.UncheckedLife.Seconds()) + lostAfterExpiry)
		mesh.loseLeader()

		mesh.wantRenewal(eu.login.Renew(mesh.views.Load(), "billing.localhost", mesh.requestWithRenewalCookie(), have), want)
	}
}

func TestRecentProviderCheckAllowsRenewingOlderTokenWithoutLeader(t *testing.T) {
	t.Parallel()
	// The check counts only if the proxy's view is newer than it. An older view may lack a change to the
	// user's groups.
	for secondsUntilLoss, want := range map[int64]bool{0: false, 10: true, 3601: false} {
		mesh := newTestMesh(t)
		mesh.stopClock()
		idle := mesh.idleBrowser("secret")
		mesh.keepSignIn()
		mesh.clock.Add(2 * 3600)
		mesh.wantRenewal(mesh.regions["eu"].login.Renew(mesh.views.Load(), "wiki.localhost", mesh.requestWithRenewalCookie(), nil), true)

		mesh.clock.Add(secondsUntilLoss)
		mesh.loseLeader()

		mesh.wantRenewal(mesh.startRenewal(idle), want)
	}
}
