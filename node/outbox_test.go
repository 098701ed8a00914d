package node_test

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/oauth2"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/internal/outbox"
	"github.com/iapmesh/iapmesh/node/nodetest"
	"github.com/iapmesh/iapmesh/node/session"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func awaitEmptyOutbox(mesh *nodetest.Mesh, r *nodetest.Region) {
	mesh.Eventually("the outbox of "+r.Name+" is empty", func() bool {
		files, err := os.ReadDir(filepath.Join(r.DataDir(), "outbox"))
		return err == nil && len(files) == 0
	})
}

// copyOfSession returns a client that keeps using a browser's current cookies, even after a sign-out.
func copyOfSession(t *testing.T, mesh *nodetest.Mesh, jar http.CookieJar) *nodetest.Session {
	t.Helper()
	echo := &url.URL{Scheme: "https", Host: nodetest.EchoHost, Path: "/"}
	cookies := jar.Cookies(echo)
	if !slices.ContainsFunc(cookies, func(c *http.Cookie) bool { return c.Name == session.CookieName }) {
		t.Fatal("the browser has no session")
	}

	for _, c := range cookies {
		c.Path, c.Secure = "/", true
	}
	s := mesh.Program("a copy of the cookies", "")
	s.Client(nil).Jar.SetCookies(echo, cookies)
	return s
}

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
		sessions = append(sessions, copyOfSession(t, mesh, browser.Client.Jar))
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
	awaitEmptyOutbox(mesh, proxy)

	mesh.Cut(proxy.Name)
	copyOfSession(t, mesh, sessions[5].Client(nil).Jar).SignOut(proxy)
	for _, s := range sessions {
		proxy.Serves(s, http.StatusUnauthorized)
	}
	select {
	case <-stream:
	case <-time.After(nodetest.Patience):
		t.Error("a stream of the browser is still open")
	}

	proxy.Stop()
	proxy.Start()
	mesh.Eventually("the proxy serves again", func() bool {
		return otherBrowser.Poll(proxy, nodetest.EchoHost, "/whoami") == http.StatusOK
	})
	proxy.Serves(sessions[0], http.StatusUnauthorized)
	leader.Serves(sessions[0], http.StatusOK)

	mesh.Heal(proxy.Name)
	awaitEmptyOutbox(mesh, proxy)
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
		t.Fatalf("deactivate: %d %s", status, body)
	}
}

func TestDeactivationEndsSignInAtLostProxy(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	leader, proxy := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy")
	earlier := proxy.SignIn("ana@example.com")
	awaitEmptyOutbox(mesh, proxy)
	earlier.SignOut(proxy)
	awaitEmptyOutbox(mesh, proxy)

	mesh.Cut(proxy.Name)
	ana := proxy.SignIn("ana@example.com")
	proxy.Stop()
	leader.EventuallyServes(ana)
	if got := mesh.SignedIn(); len(got) > 0 {
		t.Fatalf("the leader knows sessions of %v", got)
	}

	deactivateAna(t, leader)
	leader.EventuallyRefuses(ana)
	leader.EventuallyServes(leader.SignIn("ana@example.com")) // after a reactivation
}

func TestLateSignInDoesNotUndoRevocation(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	leader, proxy := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy")
	valid := proxy.SignIn("bob@example.com")

	mesh.Cut(proxy.Name)
	deactivated, signedOut := proxy.SignIn("ana@example.com"), proxy.SignIn("bob@example.com")
	revoked := proxy.SignIn("mallory@example.com")
	proxy.SignIn("bob@example.com")
	copyOfSession(t, mesh, signedOut.Client(nil).Jar).SignOut(leader)
	mesh.RevokeWithoutWaiting(revoked)
	deactivateAna(t, leader)
	reactivated := leader.SignIn("ana@example.com")
	awaitEmptyOutbox(mesh, leader)

	// A new leader must find the tombstones, even after their key was rotated.
	mesh.RotateGroup(keyring.GroupControl)
	leader.Stop()
	leader.Start()
	leader.AwaitReady()

	mesh.Heal(proxy.Name)
	awaitEmptyOutbox(mesh, proxy)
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

func TestLogoutsAndTokenRevocationsWaitForLeader(t *testing.T) {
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
		return c.gets("a consent", func() (*oauth2.Token, error) { return c.redeem(proxy, code) })
	}
	refused := func(r *nodetest.Region, tokens *oauth2.Token) bool {
		resp, _ := c.call(r, "/mcp", "Authorization", "Bearer "+tokens.AccessToken)
		return resp.StatusCode == http.StatusUnauthorized
	}
	revoke := func(token string) {
		resp, err := c.http.PostForm(proxy.URL(nodetest.EchoHost, "/.iapmesh/oauth/revoke"),
			url.Values{"token": {token}})
		if err != nil {
			t.Error(err)
			return
		}
		defer resp.Body.Close()
		if resp.StatusCode != http.StatusServiceUnavailable {
			t.Errorf("a revocation that other regions do not know yet: %s", resp.Status)
		}
	}
	byAccess, byRefresh, kept := connect(), connect(), connect()
	backChannel, frontChannel := proxy.SignIn("bob@example.com"), proxy.SignIn("mallory@example.com")
	awaitEmptyOutbox(mesh, proxy)

	mesh.Cut(proxy.Name)
	var requests sync.WaitGroup // each waits some seconds for the leader
	requests.Go(func() { revoke(byAccess.AccessToken) })
	requests.Go(func() { revoke(byRefresh.RefreshToken) })
	requests.Go(func() { proxy.ReportLogout(mesh.LogoutToken(backChannel.Subject, "", nil)) })
	frontChannel.Get(proxy, nodetest.SignInHost,
		"/.iapmesh/providers/dev/frontchannel_logout?sid="+mesh.ProviderSessions(frontChannel.User)[0])
	requests.Wait()
	revoke(byAccess.AccessToken)
	if !refused(proxy, byAccess) {
		t.Error("the proxy still accepts the revoked access token")
	}

	mesh.Advance(4 * time.Minute) // the logout token expires
	mesh.Heal(proxy.Name)
	leader.EventuallyRefuses(backChannel)
	leader.EventuallyRefuses(frontChannel)
	mesh.Eventually("both clients are refused", func() bool {
		return refused(leader, byAccess) && refused(leader, byRefresh)
	})
	if refused(leader, kept) {
		t.Error("another client was disconnected")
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
			outlastLeaveAfter(mesh, 1)
			proxy.Start()
			if err := proxy.AwaitEnd(); !node.StartsAnew(err) {
				t.Fatalf("the proxy did not rejoin: %v", err)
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
			copyOfSession(t, mesh, ana.Client(nil).Jar).SignOut(proxy)
			proxy.Stop()
			mesh.Heal(proxy.Name)
			leader.Serves(ana, http.StatusOK)

			next(t, mesh, proxy)
			leader.EventuallyRefuses(ana)
			leader.EventuallyServes(bob)
		})
	}
}

func TestPendingSignInDoesNotSurviveRestore(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	proxy := mesh.AddNode("us-east", "proxy")
	snapshot := mesh.Save("backup")

	mesh.Cut(proxy.Name)
	ana := proxy.SignIn("ana@example.com")
	mesh.Restore(snapshot)
	mesh.Heal(proxy.Name)
	mesh.Confirm()

	awaitEmptyOutbox(mesh, proxy)
	proxy.EventuallyRefuses(ana)
	if got := mesh.SignedIn(); len(got) > 0 {
		t.Errorf("signed in after the restore: %v", got)
	}
}

func TestFullOutboxRefusesSignInsAndWarns(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	proxy := mesh.In("eu-west")
	ana := proxy.SignIn("ana@example.com")
	awaitEmptyOutbox(mesh, proxy)

	// Fill the outbox with sign-ins that the leader rejects.
	proxy.Stop()
	config := proxy.Config()
	id, err := identity.Read(t.Context(), config.SealedDirectory())
	if err != nil {
		t.Fatal(err)
	}
	box, err := outbox.Open(outbox.Config{Dir: id.Path("outbox"), Sealer: id.Sealer})
	token := strings.Repeat("x", 1_000_000)
	for i := 0; err == nil && !box.Full(); i++ {
		err = box.SignIn(t.Context(), &iapmeshv1.SignIn{SessionId: strconv.Itoa(i), RefreshToken: token})
	}
	if err != nil {
		t.Fatal(err)
	}
	proxy.Start()
	proxy.AwaitReady()

	proxy.EventuallyServes(ana)
	if resp := proxy.TrySignIn("bob@example.com"); resp.StatusCode != http.StatusServiceUnavailable {
		t.Errorf("a new sign-in gets %s, want 503", resp.Status)
	}
	if !strings.Contains(proxy.Metrics(), "iapmesh_outbox_fullness_ratio 1") {
		t.Error("the metrics do not show a full outbox")
	}
	mesh.Eventually("the status warns", func() bool {
		return slices.ContainsFunc(mesh.Status().Warnings, func(w *iapmeshv1.Warning) bool {
			return w.Kind == iapmeshv1.WarningKind_WARNING_KIND_OUTBOX
		})
	})

	copyOfSession(t, mesh, ana.Client(nil).Jar).SignOut(proxy)
	proxy.Serves(ana, http.StatusUnauthorized)
	mesh.Eventually("the leader has the sign-out", func() bool { return len(mesh.SignedIn()) == 0 })
}
