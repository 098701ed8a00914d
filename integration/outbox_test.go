package integration_test

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"testing"
	"time"

	"golang.org/x/oauth2"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

// stepUps signs one browser in many times with alternating accounts, and returns a copy of each session.
func stepUps(t *testing.T, mesh *nodetest.Mesh, r *nodetest.Region) (sessions []*nodetest.Session) {
	t.Helper()
	browser := mesh.Browser()
	for _, user := range slices.Repeat([]string{"ana@example.com", "bob@example.com"}, 6) {
		mesh.Eventually("a step-up as "+user, func() bool {
			resp, err := browser.SignIn(t.Context(), r.URL(nodetest.EchoHost, "/.iapmesh/sign_in?step_up=mfa"), user,
				mesh.Password(user))
			return err == nil && resp.StatusCode == http.StatusOK
		})
		sessions = append(sessions, scenario.CopyOfSession(t, mesh, browser.Client.Jar))
	}

	for _, s := range sessions {
		r.Serves(s, http.StatusOK)
	}
	return sessions
}

func TestSignOutWithoutLeaderEndsAllSessionsOfBrowser(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	leader, proxy := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy")
	sessions, otherBrowser := stepUps(t, mesh, proxy), proxy.SignIn("ana@example.com")
	stream := proxy.Events(sessions[0])
	scenario.AwaitEmptyOutbox(mesh, proxy)

	mesh.Cut(proxy.Name)
	scenario.CopyOfSession(t, mesh, sessions[5].Client(nil).Jar).SignOut(proxy)
	for _, s := range sessions {
		proxy.Serves(s, http.StatusUnauthorized)
	}
	select {
	case <-stream:
	case <-time.After(nodetest.Patience):
		t.Error("a stream of the signed-out browser is still open, want it closed")
	}

	proxy.Stop()
	proxy.Start()
	mesh.Eventually("the proxy serves again", func() bool {
		return otherBrowser.Poll(proxy, nodetest.EchoHost, "/whoami") == http.StatusOK
	})
	proxy.Serves(sessions[0], http.StatusUnauthorized)
	leader.Serves(sessions[0], http.StatusOK)

	mesh.Heal(proxy.Name)
	scenario.AwaitEmptyOutbox(mesh, proxy)
	for _, s := range sessions {
		proxy.Serves(s, http.StatusUnauthorized)
		leader.EventuallyRefuses(s)
	}
	leader.Serves(otherBrowser, http.StatusOK)
}

func deactivateAna(t *testing.T, leader *nodetest.Region) {
	t.Helper()
	var user struct{ ID string }
	_, created := leader.SCIM(http.MethodPost, "Users", `{"userName": "Ana@example.com"}`)
	if err := json.Unmarshal([]byte(created), &user); err != nil {
		t.Fatal(err)
	}
	if status, body := leader.SCIM(http.MethodDelete, "Users/"+user.ID, ""); status != http.StatusNoContent {
		t.Fatalf("SCIM deletion of Ana: got status %d with body %q, want 204", status, body)
	}
}

func TestDeactivationAtCutOffProxySurvivesRestart(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	leader, proxy := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy")
	ana, bob := proxy.SignIn("ana@example.com"), proxy.SignIn("bob@example.com")
	scenario.AwaitEmptyOutbox(mesh, proxy)

	mesh.Cut(proxy.Name)
	status, body := proxy.SCIM(http.MethodPost, "Users", `{"userName": "ana@example.com", "active": false}`)
	if status != http.StatusTooManyRequests {
		t.Fatalf("deactivation without a leader: got status %d with body %q, want 429", status, body)
	}
	proxy.Stop()
	leader.EventuallyServes(ana)

	mesh.Heal(proxy.Name)
	proxy.Start()
	leader.EventuallyRefuses(ana)
	leader.Serves(bob, http.StatusOK)
}

func TestDeactivationEndsSignInThatProxyNeverReportedToLeader(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	leader, proxy := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy")
	earlier := proxy.SignIn("ana@example.com")
	scenario.AwaitEmptyOutbox(mesh, proxy)
	earlier.SignOut(proxy)
	scenario.AwaitEmptyOutbox(mesh, proxy)

	mesh.Cut(proxy.Name)
	ana := proxy.SignIn("ana@example.com")
	proxy.Stop()
	leader.EventuallyServes(ana)
	if got := mesh.SignedIn(); len(got) > 0 {
		t.Fatalf("signed-in users at the leader = %v, want none before the proxy has delivered the sign-in", got)
	}

	deactivateAna(t, leader)
	leader.EventuallyRefuses(ana)
	leader.EventuallyServes(leader.SignIn("ana@example.com")) // a new sign-in after a reactivation works
}

func TestSignInReportedLateToLeaderDoesNotUndoRevocation(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	leader, proxy := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy")
	valid := proxy.SignIn("bob@example.com")

	mesh.Cut(proxy.Name)
	deactivated, signedOut := proxy.SignIn("ana@example.com"), proxy.SignIn("bob@example.com")
	revoked := proxy.SignIn("mallory@example.com")
	proxy.SignIn("bob@example.com")
	scenario.CopyOfSession(t, mesh, signedOut.Client(nil).Jar).SignOut(leader)
	mesh.RevokeWithoutWaiting(revoked)
	deactivateAna(t, leader)
	reactivated := leader.SignIn("ana@example.com")
	scenario.AwaitEmptyOutbox(mesh, leader)

	// A new leader must find the tombstones, even after their key was rotated.
	mesh.RotateGroup(keyring.GroupControl)
	leader.Stop()
	leader.Start()
	leader.AwaitReady()

	mesh.Heal(proxy.Name)
	scenario.AwaitEmptyOutbox(mesh, proxy)
	for _, r := range mesh.Regions() {
		for _, s := range []*nodetest.Session{deactivated, signedOut, revoked} {
			r.EventuallyRefuses(s)
		}
		r.EventuallyServes(reactivated)
		r.EventuallyServes(valid)
	}
	if got := mesh.SignedIn(); len(got) != 3 {
		t.Errorf("signed in: %v, want Ana once and Bob twice", got)
	}
}

func TestLogoutsAndTokenRevocationsReachLeaderAfterPartitionHeals(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	leader, proxy := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy")
	server := mesh.Serve(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `{"jsonrpc":"2.0","id":1,"result":{}}`)
	}))
	mesh.Apply(fmt.Sprintf("{kind: Route, name: mcp, hosts: [%s], path: /mcp, mcp: {}, identity_providers: [dev], "+
		"allow: [{authenticated: true}], upstreams: [{url: '%s', ca: %q}]}\n",
		nodetest.EchoHost, server.URL, mesh.CertPEM()))
	c := &mcpClient{t, mesh, mesh.Browser(), mesh.Browser().Client, oauth2.GenerateVerifier()}

	connect := func() *oauth2.Token {
		code := c.authorize(proxy)
		return c.requireTokens("a consent", func() (*oauth2.Token, error) { return c.redeem(proxy, code) })
	}

	refused := func(r *nodetest.Region, tokens *oauth2.Token) bool {
		resp, _ := c.call(r, "/mcp", "Authorization", "Bearer "+tokens.AccessToken)
		return resp.StatusCode == http.StatusUnauthorized
	}

	revoke := func(token string) {
		resp, err := c.http.PostForm(proxy.URL(nodetest.EchoHost, "/.iapmesh/oauth/revoke"),
			url.Values{"token": {token}})
		if err != nil {
			t.Errorf("revoke a token: %v", err)
			return
		}
		defer resp.Body.Close()
		if resp.StatusCode != http.StatusServiceUnavailable {
			t.Errorf("status of a token revocation at the cut-off proxy = %s, want 503 because other regions do not know of it yet",
				resp.Status)
		}
	}

	byAccess, byRefresh, kept := connect(), connect(), connect()
	backChannel, frontChannel := proxy.SignIn("bob@example.com"), proxy.SignIn("mallory@example.com")
	scenario.AwaitEmptyOutbox(mesh, proxy)

	mesh.Cut(proxy.Name)
	var requests sync.WaitGroup // send concurrently, because each request waits several seconds for the leader
	requests.Go(func() { revoke(byAccess.AccessToken) })
	requests.Go(func() { revoke(byRefresh.RefreshToken) })
	requests.Go(func() { proxy.ReportLogout(mesh.LogoutToken(backChannel.Subject, "", nil)) })
	frontChannel.Get(proxy, nodetest.SignInHost,
		"/.iapmesh/providers/dev/frontchannel_logout?sid="+mesh.ProviderSessions(frontChannel.User)[0])
	requests.Wait()
	revoke(byAccess.AccessToken)
	if !refused(proxy, byAccess) {
		t.Error("the cut-off proxy still accepts the revoked access token, want 401")
	}

	mesh.Advance(4 * time.Minute) // the logout token expires
	mesh.Heal(proxy.Name)
	leader.EventuallyRefuses(backChannel)
	leader.EventuallyRefuses(frontChannel)
	mesh.Eventually("both clients are refused", func() bool {
		return refused(leader, byAccess) && refused(leader, byRefresh)
	})
	if refused(leader, kept) {
		t.Error("the client whose tokens were not revoked is refused, want it to keep working")
	}
}

func TestOutboxIsDeliveredWhenProxyLeavesOrRejoins(t *testing.T) {
	t.Parallel()
	for name, next := range map[string]func(*testing.T, *nodetest.Mesh, *nodetest.Region){
		"leave": func(t *testing.T, _ *nodetest.Mesh, proxy *nodetest.Region) {
			if err := proxy.Leave(t.Context()); err != nil {
				t.Fatal(err)
			}
		},
		"rejoin": func(t *testing.T, mesh *nodetest.Mesh, proxy *nodetest.Region) {
			scenario.OutlastLeaveAfter(mesh, 1)
			proxy.Start()
			if err := proxy.AwaitEnd(); !node.StartsAnew(err) {
				t.Fatalf("the proxy exited with %v, want an error that makes it rejoin", err)
			}
			proxy.Start()
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := nodetest.Start(t, "eu-west")
			key := mesh.IssueKey("pool", func(r *iapmeshv1.IssueKeyRequest) {
				r.LeaveAfter = durationpb.New(keyring.MinLeaveAfter)
			})
			leader, proxy := mesh.In("eu-west"), mesh.AddNodeWith("pool-1", nodetest.NodeOptions{Key: key, Region: "eu-west"})
			ana, bob := leader.SignIn("ana@example.com"), leader.SignIn("bob@example.com")

			mesh.Cut(proxy.Name)
			scenario.CopyOfSession(t, mesh, ana.Client(nil).Jar).SignOut(proxy)
			proxy.Stop()
			mesh.Heal(proxy.Name)
			leader.Serves(ana, http.StatusOK)

			next(t, mesh, proxy)
			leader.EventuallyRefuses(ana)
			leader.EventuallyServes(bob)
		})
	}
}

func TestRestoreEndsSignInNotYetReportedToLeader(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	proxy := mesh.AddNode("us-east", "proxy")
	snapshot := mesh.Save("backup")

	mesh.Cut(proxy.Name)
	ana := proxy.SignIn("ana@example.com")
	mesh.Restore(snapshot)
	mesh.Heal(proxy.Name)
	mesh.Confirm()

	scenario.AwaitEmptyOutbox(mesh, proxy)
	proxy.EventuallyRefuses(ana)
	if got := mesh.SignedIn(); len(got) > 0 {
		t.Errorf("signed-in users after the restore = %v, want none", got)
	}
}
