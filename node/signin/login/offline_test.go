package login_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/offlinetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// idleBrowser returns a request with a session token that the proxy "us" issued and bound to the secret
// boundTo. The request's renewal cookie always holds the secret "secret". The proxies lose contact with the
// leader as the token is issued.
func (mesh *testMesh) idleBrowser(boundTo string) *http.Request {
	mesh.t.Helper()
	token, _, err := mesh.regions["us"].minter.Mint(mesh.views.Load(), session.Grant{ID: "S1", Host: "billing.localhost",
		Identity: identity.Identity{Subject: "dev/ana"}, Binding: offline.Binding{Revision: mesh.at.Exact()}.ForSecret(boundTo)})
	if err != nil {
		mesh.t.Fatal(err)
	}

	mesh.loseLeader()
	r := mesh.requestWithRenewalCookie()
	session.AddCookie(r, token)
	return r
}

func (mesh *testMesh) startRenewal(r *http.Request) *session.Renewal {
	return mesh.regions["eu"].login.Renew(mesh.views.Load(), "billing.localhost", r, nil)
}

func TestExpiredTokenIsRenewedWithoutLeader(t *testing.T) {
	t.Parallel()
	key := func(to keyring.SigningState, ago time.Duration) func(*testMesh) {
		return func(mesh *testMesh) {
			k := *mesh.views.Load().Keyring.SigningKeysOf("us")[0]
			k.State, k.StateSince = to, mesh.now().Add(-ago)
			mesh.commit(func(c *keyring.Contents) { c.SigningKeys[k.KID] = &k })
		}
	}
	node := func(id string, change func(*keyring.Node)) func(*testMesh) {
		return func(mesh *testMesh) {
			n := *mesh.contents.Nodes["us"]
			n.ID, n.StateSince = id, mesh.now()
			change(&n)
			mesh.commit(func(c *keyring.Contents) { c.Nodes[id] = &n })
		}
	}
	config := func(pairs ...string) func(*testMesh) {
		return func(mesh *testMesh) { mesh.apply(strings.NewReplacer(pairs...).Replace(mesh.yaml())) }
	}
	leader := func(err error) func(*testMesh) {
		return func(mesh *testMesh) { mesh.leader.beforeRenewal = func(context.Context) error { return err } }
	}
	revoked := func(n *keyring.Node) { n.State = keyring.NodeRevoked }

	for name, tc := range map[string]struct {
		change func(*testMesh)
		want   bool
	}{
		"nothing changed":          {func(*testMesh) {}, true},
		"key rotated":              {key(keyring.SigningDestroyed, time.Minute), true},
		"minter left":              {node("us", func(n *keyring.Node) { n.State = keyring.NodeLeft }), true},
		"signed by a retired key":  {key(keyring.SigningRetired, 2*time.Hour), false},
		"key revoked":              {key(keyring.SigningRevoked, 0), false},
		"minter revoked":           {node("us", revoked), false},
		"another proxy revoked":    {node("ap", revoked), false},
		"private minter":           {node("us", func(n *keyring.Node) { n.Private = true }), false},
		"minter with fewer routes": {node("us", func(n *keyring.Node) { n.RouteSelector = "billing" }), false},
		"user revoked":             {func(mesh *testMesh) { mesh.revoke(keyring.RevokeSubject, "dev/ana", false) }, false},
		"restored":                 {func(mesh *testMesh) { mesh.at.Epoch++; mesh.apply(mesh.yaml()) }, false},
		"session.offline is 0s":    {config("regions:", "session: {offline: 0s, recheck: 4h}\nregions:"), false},
		"session.offline is over":  {config("regions:", "session: {offline: 1h}\nregions:"), false},
		"session.max is over":      {config("regions:", "session: {max: 2h}\nregions:"), false},
		"provider removed":         {config("name: dev\n", "name: new\n", "dev]", "new]", "[dev/", "[new/"), false},
		"leader refuses":           {leader(signins.ErrOver), false},
		"leader's rate limit":      {leader(fault.New(fault.Exhausted, "too many calls")), false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			mesh.stopClock()
			r := mesh.idleBrowser("secret")
			mesh.clock.Add(2 * 3600)
			tc.change(mesh)

			if _, _, err := mesh.startRenewal(r).Wait(t.Context()); (err == nil) != tc.want {
				t.Errorf("renewal: got error %v, want success = %t", err, tc.want)
			}
		})
	}
}

func TestQueuedSignInSurvivesSlowLeader(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		answer error
		want   bool
	}{
		"slow leader":      {fault.New(fault.Unavailable, "this node still counts the sign-ins"), true},
		"deactivated user": {signins.ErrOver, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			mesh.stopClock()
			r := mesh.idleBrowser("secret")
			if err := mesh.regions["eu"].outbox.SignIn(t.Context(), &iapmeshv1.SignIn{SessionId: "S1"}); err != nil {
				t.Fatal(err)
			}

			mesh.clock.Add(2 * 3600)
			mesh.leader.beforeRenewal = func(context.Context) error { return signins.ErrOver }
			mesh.leader.undelivered = tc.answer

			if _, _, err := mesh.startRenewal(r).Wait(t.Context()); (err == nil) != tc.want {
				t.Errorf("renewal: got error %v, want success = %t", err, tc.want)
			}
		})
	}
}

func TestMintClampsBindingRevisionToProxysCurrentRevision(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	view := mesh.views.Load()
	future := view.Revision
	future.Index += 1000

	_, s, err := mesh.regions["eu"].minter.Mint(view, session.Grant{ID: "S1", Host: "billing.localhost",
		Identity: identity.Identity{Subject: "dev/ana"}, Binding: offline.Binding{Revision: future.Exact()}})

	if err != nil || s.Binding.Revision != view.Revision.Exact() {
		t.Errorf("Mint = %+v, %v, want a session bound to the view's revision %s", s, err, view.Revision)
	}
}

func TestOfflineRenewalNeedsTokenAndSecret(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.stopClock()
	owner, guessed := mesh.idleBrowser("secret"), mesh.idleBrowser("unknown to the client")
	mesh.clock.Add(2 * 3600)

	n, w := mesh.startRenewal(owner), httptest.NewRecorder()
	if _, _, err := n.Wait(t.Context()); err != nil {
		t.Fatal(err)
	}
	n.WriteCookie(w, mesh.now())
	if life := w.Result().Cookies()[0].MaxAge; life < 3*3600-1 || life > 3*3600 {
		t.Errorf("cookie MaxAge = %d s, want the remaining three hours", life)
	}

	for name, r := range map[string]*http.Request{"token": guessed, "secret": mesh.requestWithRenewalCookie()} {
		if _, _, err := mesh.startRenewal(r).Wait(t.Context()); err == nil {
			t.Errorf("offline renewal succeeded with only the %s, want an error", name)
		}
	}
}

func TestHandOffBindsOnlyToTheRealRenewalKey(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u, wiki := mesh.user(), mesh.url("eu", "wiki", "/")
	g := mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
	u.setCookie(mesh.url("eu", "auth", "/"), session.RenewalCookie, g.Session+".invented")
	mesh.expectSignedIn(u.get(wiki))

	token, _ := u.Cookie(wiki, session.CookieName)
	s, err := session.Renewable(mesh.views.Load(), token.Value, mesh.now())
	if err != nil || s.Binding != (offline.Binding{}) {
		t.Errorf("session after a hand-off with a forged renewal cookie = %+v (error %v), want no offline binding", s, err)
	}
}

func TestOfflineStatementNeedsSignatureForEachHost(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
	term := offlinetest.Terminal{Browser: u.Browser}
	if err := term.Login(t.Context(), mesh.url("eu", "auth", ""), ana, mesh.password(ana)); err != nil {
		t.Fatal(err)
	}

	secret := signins.RenewalSecret(term.Key, "billing.localhost")
	ask := func(host, id, key string) int {
		return mesh.post("us", host, login.PathToken, url.Values{"session": {id}, "secret": {secret},
			offline.ParamStatement: {term.Statement},
			offline.ParamSignature: {offline.Sign(key, "billing.localhost", secret)}}, new(login.HostToken))
	}
	if status := ask("billing", term.Session, term.Key); status != http.StatusOK {
		t.Errorf("status of the CLI's own token request = %d, want 200", status)
	}
	for name, status := range map[string]int{"host": ask("wiki", term.Session, term.Key),
		"session": ask("billing", "S2", term.Key), "key": ask("billing", term.Session, "invented")} {
		if status != http.StatusServiceUnavailable {
			t.Errorf("status of a token request with another %s = %d, want 503", name, status)
		}
	}

	_, err := session.NewVerifier(session.Config{Now: mesh.now}).Identify(mesh.views.Load(), term.Statement)
	if !errors.Is(err, session.ErrInvalid) {
		t.Errorf("Identify with the statement as a session token: got error %v, want ErrInvalid", err)
	}
}

func TestRenewalsStopWaitingForAbsentLeader(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.stopClock()
	r := mesh.idleBrowser("secret")
	var timeout time.Duration
	mesh.leader.beforeRenewal = func(ctx context.Context) error {
		deadline, _ := ctx.Deadline()
		timeout = time.Until(deadline)
		return context.DeadlineExceeded
	}

	for _, limit := range []time.Duration{2 * time.Second, 250 * time.Millisecond} {
		mesh.clock.Add(2 * 3600)
		if _, _, err := mesh.startRenewal(r).Wait(t.Context()); err != nil || timeout > limit {
			t.Errorf("the renewal waited up to %s for the leader and returned error %v, want a token within %s",
				timeout, err, limit)
		}
	}
}

// renewTogether starts renewals for many clients at one address, all before the leader answers the first.
// It returns the number of clients that get a token.
func (mesh *testMesh) renewTogether(clients int, answer error) (renewed int) {
	mesh.keepSignIn()
	release := make(chan struct{})
	mesh.leader.beforeRenewal = func(context.Context) error {
		<-release
		return answer
	}

	var pending []*session.Renewal
	for i := range clients {
		r := mesh.requestWithRenewalCookie()
		r.Header.Set("Cookie", fmt.Sprintf("%s=user-%d.secret", session.RenewalCookie, i))
		if n := mesh.startRenewal(r); n != nil {
			pending = append(pending, n)
		}
	}
	close(release)

	for _, n := range pending {
		if _, _, err := n.Wait(mesh.t.Context()); err == nil {
			renewed++
		}
	}
	return renewed
}

func TestFiveThousandUsersRenewFromOneAddress(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := newTestMesh(t)
	mesh.stopClock()
	if renewed := mesh.renewTogether(5000, nil); renewed != 5000 {
		t.Errorf("%d users got a token, want all 5000", renewed)
	}
}

func TestRejectedRenewalBurstThrottlesOnlyClientsWithoutToken(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.stopClock()
	user := mesh.idleBrowser("secret")
	mesh.clock.Add(2 * 3600)
	mesh.renewTogether(1000, signins.ErrOver)

	mesh.clock.Add(30)
	if mesh.startRenewal(mesh.requestWithRenewalCookie()) != nil {
		t.Error("a renewal without a token started 30s after the burst, want the address still throttled")
	}
	if mesh.startRenewal(user) == nil {
		t.Error("a renewal with an expired but genuine token is throttled, want it started")
	}

	mesh.clock.Add(30)
	if mesh.startRenewal(mesh.requestWithRenewalCookie()) == nil {
		t.Error("the address is still throttled 60s after the burst, want renewals to start again")
	}
}
