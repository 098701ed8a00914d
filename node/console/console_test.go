package console_test

import (
	"context"
	"io"
	"net"
	"net/http"
	"net/url"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// recorded waits for an audit record with the given user and action, and returns it.
func recorded(t *testing.T, mesh *nodetest.Mesh, user, action string) (found audit.Record) {
	t.Helper()
	mesh.Eventually("a record says "+action, func() bool {
		return slices.ContainsFunc(mesh.Records(&iapmeshv1.QueryRequest{User: user}), func(r *iapmeshv1.QueryResponse) bool {
			var err error
			found, err = audit.Decode(r.Record)
			return err == nil && found.Detail["action"] == action
		})
	})
	return found
}

const openBilling = "kind: Route\nname: billing\nhosts: [billing.localhost]\nidentity_providers: [dev]\n" +
	"upstreams: [{url: http://127.0.0.1:1}]\nallow: [{authenticated: true}]\n"

// The leader removes only trusted nodes, because a removed node's signatures remain valid.
func TestQuarantinedNodeIsNotOfferedForRemoval(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	page := "/nodes/" + mesh.AddNode("edge", "proxy").NodeID()
	owner := signIn(t, mesh, mesh.In("eu-west"), ana)
	owner.sees(page+"/stop", "Remove edge-1 from the mesh")

	owner.changes(page+"/stop", "do", "quarantine")
	offers := map[string]string{page: "Release edge-1", page + "/stop": "Revoke edge-1 permanently"}
	for path, offer := range offers {
		if text := owner.sees(path, offer).text; strings.Contains(strings.ToLower(text), "remove") {
			t.Errorf("%s offers to remove a quarantined node: %s", path, text)
		}
	}
}

// The test posts the same forms as an owner's buttons. The console does not check the role before it calls
// the leader, so the leader must.
func TestLeaderChecksRoleBeforeEachChange(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west", "us-east", "ap-south")
	edge := mesh.AddNode("edge", "proxy")
	user := mesh.In("eu-west").SignIn(mallory)
	key := mesh.IssueKey("spare", nil)
	b := signIn(t, mesh, mesh.Follower(edge), bob)
	session := signIn(t, mesh, b.at, ana).sees("/sessions", mallory).field(t, "value")

	preview := b.posts("/access/change", "file", openBilling)
	if !strings.Contains(preview.text, "grants access to billing for 2 users") || strings.Contains(preview.html, `value="apply"`) {
		t.Errorf("a viewer's preview should show who gains access and have no apply button: %s", preview.text)
	}

	forOperators := [][]string{
		{"/sessions", "do", "end", "value", session},
		{"/sessions/block?user=" + mallory, "do", user.Subject},
		{"/sessions", "do", "unblock", "value", user.Subject},
		{"/keys/spare", "do", "suspend"}, {"/keys/spare", "do", "resume"}, {"/session-keys", "do", "rotate"},
		{"/nodes/" + edge.NodeID() + "/stop", "do", "quarantine"}, {"/nodes/" + edge.NodeID(), "do", "release"},
	}
	shown := signIn(t, mesh, b.at, ana).posts("/access/change", "file", openBilling)
	forOwners := [][]string{
		{"/keys/spare/revoke", "do", "keep"},
		{"/access/change", "do", "apply", "again", shown.field(t, "again"), "bases", shown.field(t, "bases")},
		{"/nodes/" + edge.NodeID() + "/stop", "do", "remove"}, {"/nodes/" + edge.NodeID() + "/stop", "do", "revoke"},
	}
	refused := func(role string, forms [][]string) {
		t.Helper()
		for _, form := range forms {
			page := b.posts(form[0], form[1:]...)
			if page.StatusCode != http.StatusForbidden || !strings.Contains(page.text, bob+" has the role "+role) {
				t.Errorf("as %s, form %q: status = %s, want 403 naming the role: %s", role, form[:3], page.Status, page.text)
			}
		}
	}

	refused("viewer", slices.Concat(forOperators, forOwners, [][]string{{"/keys/spare", "do", "rotate"},
		{"/connections/" + strings.Repeat("0", 32) + "/end", "do", "end", "reason", "why"}}))
	mesh.In("us-east").Serves(user, http.StatusOK)
	for _, path := range []string{"/sessions", "/sessions/block?user=" + mallory, "/keys/spare", "/keys/spare/revoke",
		"/session-keys", "/nodes/edge-1", "/nodes/edge-1/stop"} {
		if page := b.sees(path, "Your role is viewer"); strings.Contains(page.html, `name="do"`) {
			t.Errorf("%s shows an action button to a viewer, want none", path)
		}
	}

	mesh.SetConsoleRoles("owners: [dev/engineering], operators: [dev/finance]")
	refused("operator", forOwners)
	for _, form := range forOperators {
		b.changes(form[0], form[1:]...)
	}
	mesh.In("us-east").EventuallyRefuses(user)
	if r := recorded(t, mesh, bob, "key.suspend"); !strings.HasPrefix(r.Actor.Subject, "dev/") {
		t.Errorf("actor of the key.suspend record = %+v, want a dev/ subject", r.Actor)
	}

	mesh.SetConsoleRoles("owners: [dev/finance]")
	if err := mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		_, err := iapmeshv1.NewRegionSecretServiceClient(conn).SetRegionSecret(ctx, &iapmeshv1.SetRegionSecretRequest{
			Secret: &iapmeshv1.RegionSecret{Name: "orders", Region: "edge"}, Value: []byte("x")}, o...)
		return err
	}); err != nil {
		t.Fatal(err)
	}
	mesh.Apply(`{kind: Route, name: build, hosts: [build.localhost], identity_providers: [dev], ssh: {accounts: [root]},
  upstreams: [{url: "ssh://127.0.0.1:1", region: edge, host_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI` +
		strings.Repeat("A", 43) + `}], allow: [{authenticated: true}]}`)

	hostKey := mesh.SSHCA("build").HostKey
	got, err := io.ReadAll(mesh.In("us-east").Visit(nodetest.SignInHost, "/.iapmesh/ssh_host_key").Body)
	if err != nil || string(got) != hostKey+"\n" {
		t.Errorf("a proxy of another region serves the host key %q, want %q: %v", got, hostKey, err)
	}
	b.sees("/nodes/edge-1/stop", "replace the secrets for all regions, and orders of edge.",
		"No one can log in to the servers behind build until those servers have the new CA file.")

	for _, form := range forOwners {
		b.changes(form[0], form[1:]...)
	}
	if got := mesh.Key(key.ID).Key.State; got != iapmeshv1.KeyState_KEY_STATE_REVOKED {
		t.Errorf("key state = %s, want revoked", got)
	}

	mesh.SetConsoleRoles("owners: [dev/engineering]")
	if b.isSignedIn() {
		t.Error("a user whose group has no role any more still sees the console")
	}

	mesh.Apply(strings.NewReplacer("oidc:\n", "oidc:\n  groups_claim: teams\n", "name: mesh\n",
		"name: mesh\nconsole: {hosts: ["+nodetest.ConsoleHost+"], owners: [dev/engineering, 'email:dev/bob@example.com']}\n").
		Replace(mesh.Configuration()))
	refusal := signedOutUser(t, mesh, b.at).triesToSignIn(ana)
	if refusal.StatusCode != http.StatusForbidden || !strings.Contains(refusal.text, "Your groups are unknown") {
		t.Errorf("sign-in without a groups claim: status = %s, want 403 with \"Your groups are unknown\": %s",
			refusal.Status, refusal.text)
	}
	signIn(t, mesh, b.at, "bob@example.com") // a role by email needs no groups
}

func TestPreviewWarnsAboutZeroDuration(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")

	page := signIn(t, mesh, mesh.In("eu-west"), ana).posts("/access/change", "file", openBilling+"timeout: 0s\n")
	if !strings.Contains(page.text, "timeout: 0s is the same as leaving the field out") {
		t.Errorf("the preview (%s) lacks the warning about timeout: 0s: %s", page.Status, page.text)
	}
}

func TestApplyNeverOverwritesConcurrentChange(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	a := signIn(t, mesh, mesh.In("eu-west"), ana)
	apply := func(shown consolePage) consolePage {
		return a.posts("/access/change", "do", "apply", "reason", "the audit is over", "again", shown.field(t, "again"),
			"bases", shown.field(t, "bases"))
	}

	other := strings.NewReplacer("billing", "wiki").Replace(openBilling)
	for name, file := range map[string]string{"changed": openBilling, "created": other} {
		shown := a.posts("/access/change", "file", file)
		mesh.Apply(file + "title: Theirs\n")
		again := apply(shown)
		if again.StatusCode != http.StatusConflict || !strings.Contains(again.text, "- title: Theirs") &&
			!strings.Contains(again.text, "-title: Theirs") || again.field(t, "reason") != "the audit is over" {
			t.Fatalf("apply after the route was %s concurrently: status = %s, want 409 with the other change and the reason kept: %s",
				name, again.Status, again.text)
		}
		if page := apply(again); page.StatusCode != http.StatusSeeOther {
			t.Fatalf("apply of the refreshed preview: status = %s, want 303: %s", page.Status, page.text)
		}
	}
	if r := recorded(t, mesh, ana, "apply"); r.Detail["reason"] != "the audit is over" {
		t.Errorf("detail of the apply record = %v, want the reason \"the audit is over\"", r.Detail)
	}

	old := "# base: " + strings.Repeat("00", 32) + "\n" + openBilling
	if page := a.posts("/access/change", "file", old); page.StatusCode != http.StatusConflict {
		t.Errorf("upload of a file with an outdated base: status = %s, want 409: %s", page.Status, page.text)
	}

	shown := a.posts("/access/change", "file", openBilling+"title: Mine\n")
	if page := a.posts("/access/change", "do", "apply", "again", shown.field(t, "again")); page.StatusCode != http.StatusBadRequest {
		t.Errorf("apply without the bases field: status = %s, want 400: %s", page.Status, page.text)
	}
}

func TestPartitionedNodeShowsStaleDataWithItsAge(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west", "us-east", "ap-south")
	mesh.In("eu-west").EventuallyServes(mesh.In("eu-west").SignIn(bob))
	south := mesh.In("ap-south")
	a := signIn(t, mesh, south, ana)
	a.sees("/access/route/billing", bob, "Used in 30 days", "Not since", "Unknown", "less than 30 days")
	a.sees("/access/user?q="+bob, "Last accessed", "UTC Yes")
	elsewhere := signIn(t, mesh, mesh.In("us-east"), ana)
	overview := a.watches("/")
	overview.until("All 3 regions are serving users")

	mesh.Cut("ap-south")
	if !overview.until("ap-south-1 cannot reach a leader. This page shows data from") {
		t.Fatal("the overview's event stream ended before it reported that no leader is reachable")
	}

	mesh.OutlastSilence()
	const old = "This page shows data from"
	a.sees("/", old, "status is unknown", "us-east-1 control unknown")
	a.sees("/nodes", old, "max_staleness has stopped 1 of 2 routes, and stops 1 more in ")
	a.sees("/access", old, "In group dev/finance")
	a.sees("/access/route/billing", old, "No traffic data from", "eu-west no data")
	a.sees("/access/user?q="+bob, old, "can access 2 of 2 routes", "Unknown", "Records from aggregator")
	a.sees("/sessions/block?user=nobody@example.com", "some console sign-ins could not be searched")
	a.sees("/access/resources/Route/billing", old, "name: billing")
	a.sees("/access/route/billing/grant", old, "Give access to billing")
	a.sees("/access/route/billing/setup", old, "The checks could not run")
	a.sees("/access/history", old, "The history is unavailable")
	a.sees("/sessions", old, bob)
	a.sees("/users", old, bob)
	a.sees("/devices", old, "No devices found")
	a.sees("/nodes", old, "Node status is unknown")
	a.sees("/add-node", old, "iapmesh setup --join 127.")
	a.sees("/keys/bootstrap", old, "us-east-1 us-east unknown")
	a.sees("/audit", old, "The audit log cannot be read")
	if page := a.get("/audit.csv"); page.StatusCode != http.StatusServiceUnavailable {
		t.Errorf("export without a reachable aggregator: status = %s, want 503: %s", page.Status, page.text)
	}
	signIn(t, mesh, south, bob).sees("/keys", old)

	change := elsewhere.changes("/keys/bootstrap", "do", "suspend")
	elsewhere.sees(change, "bootstrap suspended", "in force on 2 of 3 nodes", "ap-south-1 ap-south No response")
	page := elsewhere.sees("/", "2 of 3 regions are serving users", "No other proxy serves ap-south",
		"If one more control node stops")
	if strings.Contains(page.text, "No proxy in ap-south is working") {
		t.Errorf("the overview reports one unreachable node as two problems, want one: %s", page.text)
	}
	if file := elsewhere.get("/audit.csv"); !strings.Contains(file.html, "Z,INCOMPLETE,") ||
		!strings.Contains(file.html, "No response from ap-south-1") {
		t.Errorf("export while a proxy is unreachable = %.600s, want it marked INCOMPLETE and naming ap-south-1", file.html)
	}

	filling := elsewhere.watches(change)
	mesh.Heal("ap-south")
	if !filling.until("in force on 3 of 3 nodes") {
		t.Fatal("the change's event stream ended before the change was in force on 3 of 3 nodes")
	}
}

func TestKeyPageShowsRotationProgressPerNode(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	west := mesh.In("eu-west")
	west.RotateIntoFile("edge", filepath.Join(t.TempDir(), "edge.key"))
	secret := mesh.NewSecret()
	key := mesh.IssueScheduled("edge", secret.PublicKey(), 24*time.Hour, west)
	mesh.AddNodeWithKeyText(secret.String(), "edge", "proxy").SignIn(bob)

	a := signIn(t, mesh, west, ana)
	a.sees("/keys/"+key.Id, "edge 1 of 1 responding", "edge-1 edge in sync this key 1", "Rotate this key now")
	page := a.changes("/keys/"+key.Id, "do", "rotate")
	a.sees(page, "Rotation: 1 of 1 node is bound to a newer key", "edge-1 edge Bound to a newer key", "1 sign-in")
	a.sees(page+"/revoke", "Revoke edge, quarantine 1 node", "edge has no proxy left for billing and echo")

	private := mesh.IssuePrivateKey("plant", "echo")
	plant := mesh.AddNodeWith("plant", nodetest.NodeOptions{Key: private})
	a.sees("/nodes/"+plant.NodeID(), "A private proxy in plant")
	a.sees("/keys", "proxy private plant")
}

func TestKeyPageExcludesPartitionedNodeFromRevocationProgress(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west", "us-east", "ap-south")
	mesh.IssueKey("edge", nil)
	a := signIn(t, mesh, mesh.In("eu-west"), ana)
	a.sees("/nodes?q=in+sync", "3 of 3 nodes are responding")

	follower := "ap-south"
	if mesh.Leader() == mesh.In(follower) {
		follower = "us-east"
	}
	mesh.Cut(follower)
	a.changes("/keys/edge/revoke", "do", "keep")
	a.sees("/keys/edge", "edge revoked", "The revocation is in force on 2 of 3 nodes")
}

func TestKeyPageDoesNotPresentUncommittedRevocationAsComplete(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west", "us-east", "ap-south")
	key, south := mesh.IssueKey("edge", nil), mesh.In("ap-south")
	a := signIn(t, mesh, south, ana)
	a.sees("/keys/edge", "It admits")

	mesh.Cut("ap-south")
	mesh.OutlastSilence()
	must.Get(south.Deny(mesh.SignDenial(keyring.Denial{Kind: keyring.DenyKey, Value: key.ID, Reason: "leaked"})))
	a.sees("/keys/edge", "edge revoked", "it is unknown whether other nodes enforce this revocation")
}

func TestKeyActionsApplyToAllKeysWithSameName(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	old := mesh.IssueKey("edge", nil).ID
	current := mesh.RotateKeyWithGrace("edge", time.Hour).ID()
	a := signIn(t, mesh, mesh.In("eu-west"), ana)
	a.sees("/keys/"+current, "This covers 2 keys named edge")
	a.sees("/keys/"+old, "Other keys with this name are not affected")

	a.changes("/keys/edge", "do", "suspend")
	a.sees("/keys/"+old, "edge suspended")
	a.changes("/keys/edge", "do", "resume")
	a.sees("/keys/"+old, "edge retiring")

	a.sees("/keys/edge/revoke", old, current)
	a.changes("/keys/edge/revoke", "do", "keep")
	a.sees("/keys/"+old, "edge revoked", "The revocation is in force on 1 of 1 node")
}

func TestEventStreamReportsSessionCreatedRightAfterPageLoad(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	a := signIn(t, mesh, mesh.In("eu-west"), ana)
	loaded := strconv.FormatInt(time.Now().UnixNano(), 10)
	mesh.In("eu-west").SignIn(bob)
	if !a.watches("/sessions?q=bob&loaded=" + loaded).until("Show 1 new session") {
		t.Error("the event stream ended without announcing the new session")
	}
}

func TestConsoleSessionEndsOnSignOutBlockAndExpiry(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west", "us-east", "ap-south")
	west, east := mesh.In("eu-west"), mesh.In("us-east")

	b := signIn(t, mesh, west, bob) // a viewer, who may end no other session
	thief := signedOutUser(t, mesh, east).withSession(b.token())
	if !thief.isSignedIn() {
		t.Fatal("the session is rejected by another control node, want it accepted")
	}
	b.sees("/sign-out", "Sign out of the console?")
	watching := thief.watches("/")
	b.posts("/sign-out")
	b.sees("/sign-out", "You are not signed in")
	if watching.until("expired") || thief.isSignedIn() {
		t.Error("after sign-out, a copied cookie still works or its open page got the \"expired\" event that signs in again; want neither")
	}

	b = signIn(t, mesh, west, bob)
	subject := west.SignIn(bob).Subject
	mesh.Block(subject)
	if b.isSignedIn() || signedOutUser(t, mesh, west).triesToSignIn(bob).StatusCode != http.StatusForbidden {
		t.Error("a blocked user can still use the console or sign in to it, want both refused")
	}
	mesh.Eventually("the refusal is recorded with its cause", func() bool {
		return slices.ContainsFunc(mesh.Records(&iapmeshv1.QueryRequest{User: bob}), func(r *iapmeshv1.QueryResponse) bool {
			record, err := audit.Decode(r.Record)
			return err == nil && record.Detail[diag.DetailCause] == diag.CauseBlocked
		})
	})

	a := signIn(t, mesh, west, ana)
	a.sees(a.changes("/sessions", "do", "unblock", "value", subject), "in force on 3 of 3 nodes")
	if b.isSignedIn() || !signIn(t, mesh, west, bob).isSignedIn() {
		t.Error("after unblocking, the old session works or a new sign-in fails; want only the new sign-in to work")
	}

	watching = a.watches("/")
	mesh.Drift(time.Hour)
	if !watching.until("event: expired") || a.isSignedIn() {
		t.Error("the session is still valid after an hour, or its page got no \"expired\" event")
	}
	if page := a.posts("/keys/bootstrap", "do", "suspend"); !strings.Contains(page.text, "Nothing was changed") {
		t.Errorf("form posted with an expired session = %s, want \"Nothing was changed\"", page.text)
	}
}

func TestConsoleRejectsCrossSiteRequestsAndEscapesInput(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	west := mesh.In("eu-west")
	a := signIn(t, mesh, west, ana)

	if page := signedOutUser(t, mesh, west).triesToSignIn(mallory); page.StatusCode != http.StatusForbidden {
		t.Errorf("sign-in of a user without a role: status = %s, want 403", page.Status)
	}
	if r := recorded(t, mesh, mallory, "console.sign_in"); r.Decision != audit.Deny ||
		r.Detail[diag.DetailCause] == "" {
		t.Errorf("sign-in record of the user without a role = %+v, want a denial with a cause", r)
	}
	if r := recorded(t, mesh, ana, "console.sign_in"); r.Decision != audit.Allow || r.Detail["role"] != "owner" {
		t.Errorf("sign-in record of the owner = %+v, want an allow with the role owner", r)
	}

	// An application is on the same site as the console, so the browser sends the cookie.
	form := url.Values{"do": {"suspend"}}.Encode()
	for _, from := range [][]string{{"Sec-Fetch-Site", "same-site"}, {"Sec-Fetch-Site", "cross-site"},
		{"Sec-Fetch-Site", "", "Origin", west.URL(nodetest.EchoHost, "")}} {
		page := a.read(a.send(t.Context(), http.MethodPost, "/keys/bootstrap", strings.NewReader(form),
			append(from, "Content-Type", "application/x-www-form-urlencoded", "Sec-Fetch-Dest", "document")...))
		if page.StatusCode != http.StatusForbidden {
			t.Errorf("cross-origin form with headers %q: status = %s, want 403", from, page.Status)
		}
	}
	if page := a.get("/audit", "Sec-Fetch-Site", "same-site", "Sec-Fetch-Dest", "empty"); page.StatusCode != http.StatusForbidden {
		t.Errorf("same-site fetch of a console page by a script: status = %s, want 403", page.Status)
	}
	a.sees("/keys/bootstrap?do=suspend", "bootstrap active")

	const script = `"><script>alert(1)</script>`
	west.SignIn(mallory).Visit(west, nodetest.FinanceHost, "/"+url.PathEscape("<img src=x>\u202egnp.exe")).Body.Close()
	page := a.sees("/audit?answer=deny&route=billing", "<img src=x>")
	if strings.Contains(page.html, "<img") || strings.Contains(page.html, "\u202e") {
		t.Errorf("the audit page contains a request path's HTML or bidi override unescaped: %s", page.html)
	}

	for _, path := range []string{"/audit?q=", "/audit?route=", "/access/user?q=", "/sessions?q=", "/sessions/block?user=",
		"/users?q=", "/devices?q=", "/devices?user=", "/sessions?user=",
		"/keys/", "/requests/", "/?change=", "/sessions?skip="} {
		page := a.get(path + url.QueryEscape(script))
		policy := page.Header.Get("Content-Security-Policy")
		if page.StatusCode >= 500 || strings.Contains(page.html, "<script>") || !strings.HasPrefix(policy, "default-src 'none'") ||
			strings.Contains(policy, "unsafe") || !strings.Contains(policy, "frame-ancestors 'none'") {
			t.Errorf("GET %s with a script: status %s, CSP %q; want no server error, no script tag and a strict CSP: %s",
				path, page.Status, policy, page.text)
		}
	}
}

func TestConsoleLimitsWorkForAnonymousUsersAndViewers(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	west := mesh.In("eu-west")
	b, anybody := signIn(t, mesh, west, bob), signedOutUser(t, mesh, west)

	for _, size := range []int{600 << 10, 2 << 20} {
		if page := b.posts("/access/change", "file", openBilling+"#"+strings.Repeat("a", size)); !strings.Contains(page.text,
			"files of up to 512 KiB") {
			t.Errorf("upload of %d bytes: status = %s, want a message about the 512 KiB limit: %s",
				size, page.Status, page.text)
		}
	}

	inner, err := net.Listen("tcp", "127.0.0.1:0") // a server that only control nodes can reach
	if err != nil {
		t.Fatal(err)
	}
	inner.Close()
	probe := "kind: IdentityProvider\nname: probe\noidc: {client_id: x, issuer: https://" + inner.Addr().String() + "}\n"
	for who, asks := range map[*consoleUser]bool{b: false, signIn(t, mesh, west, ana): true} {
		if page := who.posts("/access/change", "file", probe); strings.Contains(page.text, "connection refused") != asks {
			t.Errorf("want the leader to connect to the provider = %t (for owners only), got the page: %s", asks, page.text)
		}
	}

	r, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, west.Console("/sign-in"), nil)
	r.Host = nodetest.ConsoleHost + ":1.evil.example"
	if page := anybody.read(anybody.browser.Client.Do(r)); page.StatusCode != http.StatusNotFound {
		t.Errorf("request with a malformed port in the Host header: %s at %s, want 404", page.Status, page.Request.URL)
	}

	for tries := 0; anybody.get("/.iapmesh/callback").StatusCode != http.StatusServiceUnavailable; tries++ {
		if tries > 1000 {
			t.Fatal("over 1000 anonymous callback requests were not rate limited, want 503")
		}
	}

	b.posts("/sign-out")
	recorded(t, mesh, bob, "revoke.session") // all earlier records have arrived once this one has
	if n := len(mesh.Records(&iapmeshv1.QueryRequest{Kind: string(audit.KindAdmin), Decision: audit.Deny})); n > 0 {
		t.Errorf("anonymous requests wrote %d admin audit records, want none", n)
	}
}

func TestLongURLSurvivesSignIn(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	at := mesh.In("eu-west")
	for size, want := range map[int]int{8000: http.StatusOK, 8001: http.StatusRequestURITooLong} {
		a, uri := signedOutUser(t, mesh, at), "/keys?x="+strings.Repeat("a", size-8)
		page := a.read(a.browser.Get(t.Context(), at.Console(uri)))
		if want == http.StatusOK {
			page = a.read(a.browser.SignIn(t.Context(), at.Console(uri), "ana@example.com", mesh.Password("ana@example.com")))
		}
		if got := page.Request.URL.RequestURI(); page.StatusCode != want || got != uri {
			t.Errorf("URL of %d bytes: %s at %.50s, want status %d at the same URL", size, page.Status, got, want)
		}
	}
}
