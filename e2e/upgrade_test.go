package e2e_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/internal/version"
)

// TestRollingUpgradeAndRollbackSucceedUnderLoad upgrades a mesh from the previous release one node at a time,
// rolls it back, and upgrades it again, each time in a different order. No request may fail.
func TestRollingUpgradeAndRollbackSucceedUnderLoad(t *testing.T) {
	t.Parallel()
	old := harness.Released(t)
	u := &upgrade{
		MixedMesh: harness.StartMixedMesh(t, old), old: old, current: harness.Binary(t), began: time.Now(),
	}

	ana, bob := u.Named("ctl-eu").SignsIn(), u.Named("px-us").SignsIn()
	u.Named("ctl-ap").Answers(bob, "/", http.StatusOK)
	u.By(old).Run("revoke", "user", bob.Subject, "--block", "--wait")
	u.load = startLoad(u.MixedMesh, ana, bob)
	u.console = u.Named("ctl-eu").AddConsole(t)

	// The old and new CLIs take turns, so that each one talks to leaders of both versions.
	admins := []*harness.CommandLine{u.By(old), u.By(u.current)}

	t.Log("the upgrade")
	for i, name := range []string{"ctl-eu", "px-us", "ctl-us", "ctl-ap"} {
		u.replace(name, u.current)
		u.underEachLeader(func(*harness.MixedNode) { u.changesTakeEffect(admins[i%2]) })
		switch i {
		case 0:
			u.underEachLeader(u.consoleWorks)
		case 1:
			u.underEachLeader(u.rotateKeys)
			u.underEachLeader(u.revokesAndBlocksUser)
		}
	}
	harness.Says(admins[1], false, "nodes can go back to "+version.PreviousRelease, "status", "-o", "wide")

	t.Log("the rollback")
	for i, name := range []string{"ctl-us", "ctl-eu", "ctl-ap", "px-us"} {
		u.replace(name, old)
		u.underEachLeader(func(*harness.MixedNode) { u.changesTakeEffect(admins[(i+1)%2]) })
	}
	admins[0].VerifiesAuditLog()

	t.Log("the second upgrade")
	for _, name := range []string{"px-us", "ctl-ap", "ctl-us", "ctl-eu"} {
		u.replace(name, u.current)
	}
	u.changesTakeEffect(admins[1])

	u.load.awaitRound()
	u.load.stop()
	t.Logf("%d rounds of requests, %d sign-ins", u.load.rounds(), u.Users)
	for _, n := range u.Nodes {
		for _, revoked := range u.revoked {
			n.Answers(revoked, "/", http.StatusUnauthorized)
		}
	}
	for _, admin := range admins {
		admin.VerifiesAuditLog()
	}
}

// upgrade is a mesh under load whose nodes switch between the previous release and the current build.
type upgrade struct {
	*harness.MixedMesh
	old, current string
	console      string // the address of the first upgraded node's console
	load         *load
	began        time.Time
	revoked      []harness.Member
}

// replace restarts a node with another program. The node is stopped while users are connected to it, and
// the load balancer relies only on /readyz.
func (u *upgrade) replace(name, program string) {
	u.T.Helper()
	u.T.Logf("%4.1f s: restarting %s with %s", time.Since(u.began).Seconds(), name, program)
	u.load.awaitRound()

	u.Named(name).Restart(program)

	u.load.reconnect()
	u.IsHealthy()
}

// underEachLeader calls f once for each version that a control node runs, while a node of that version is
// the leader.
func (u *upgrade) underEachLeader(f func(leader *harness.MixedNode)) {
	u.T.Helper()
	for _, program := range []string{u.old, u.current} {
		if i := slices.IndexFunc(u.Nodes, func(n *harness.MixedNode) bool {
			return n.IsControl() && n.Program == program
		}); i >= 0 {
			u.LedBy(u.Nodes[i], func() { f(u.Nodes[i]) })
		}
	}
}

// changesTakeEffect signs a user in at each node. Then an administrator changes a route and revokes one of
// the users. Once the command reports a change as in force, every node must enforce it.
func (u *upgrade) changesTakeEffect(admin *harness.CommandLine) {
	u.T.Helper()
	var users []harness.Member
	for _, n := range u.Nodes {
		users = append(users, n.SignsIn())
	}

	turn := len(u.revoked)
	leaves, stays := users[turn%len(users)], users[(turn+1)%len(users)]
	path := fmt.Sprintf("/change-%d", turn)
	route := u.Route("changing", "/changing", "") + "upstream_path: " + path + "\n"
	admin.Run("apply", "-f", u.Write("route.yaml", route), "--wait")
	for _, n := range u.Nodes {
		if got := n.Answers(leaves, "/changing", http.StatusOK).Path; got != path {
			u.T.Fatalf("%s forwards to %s, want %s because apply --wait reported the change as in force", n.Name, got, path)
		}
	}

	admin.Run("revoke", "user", leaves.Subject, "--wait")
	u.revoked = append(u.revoked, leaves)
	for _, n := range u.Nodes {
		n.Answers(leaves, "/", http.StatusUnauthorized)
		n.Answers(stays, "/", http.StatusOK)
	}
}

// revokesAndBlocksUser revokes, blocks and unblocks a user while ctl-ap runs the previous release.
func (u *upgrade) revokesAndBlocksUser(*harness.MixedNode) {
	u.T.Helper()
	admin, old, current := u.By(u.current), u.Named("ctl-ap"), u.Named("px-us")
	who := old.SignsIn()
	harness.Says(admin, false, "must reauthenticate", "revoke", "user", who.Subject, "--wait")
	admin.Run("revoke", "consent", "mcp-4f1c")

	stolen := []harness.Member{who, old.SignsInAgain(who), current.SignsInAgain(who)}
	admin.Run("revoke", "user", who.Subject, "--block", "--wait")

	admin.Run("delete", "revocation", who.Subject, "--wait")
	who = old.SignsInAgain(who)
	for _, n := range u.Nodes {
		for _, session := range stolen {
			n.Answers(session, "/", http.StatusUnauthorized)
		}
		n.Answers(who, "/", http.StatusOK)
	}
}

// consoleWorks signs in at an upgraded console. It enables CLI login, which must not prevent the rollback.
func (u *upgrade) consoleWorks(leader *harness.MixedNode) {
	u.T.Helper()
	const console = "console: {hosts: [" + harness.MixedConsoleHost + "], owners: [dev/staff], command_line: true}\n"
	u.By(u.current).Run("apply", "-f", u.Write("console.yaml", console+u.Configuration()), "--wait")

	browser := dev.NewBrowser(u.ClientConfig(func(ctx context.Context) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", u.console)
	}))
	defer browser.Client.CloseIdleConnections()
	page, err := browser.SignIn(u.T.Context(), "https://"+harness.MixedConsoleHost+"/sessions",
		harness.UserName(0)+"@example.com", harness.UserSecret)
	if err != nil {
		u.T.Fatalf("sign in at the console while %s leads: %v", leader.Name, err)
	}

	// Only the leader knows the sessions, so this page shows that it accepted the console's cookie too.
	a, err := harness.ReadAnswer(page)
	if err != nil || a.Status != http.StatusOK || !strings.Contains(string(a.Body), "users are signed in") {
		u.T.Errorf("console sessions page while %s leads: status = %d, error %v; want 200 and the number of signed-in users: %s",
			leader.Name, a.Status, err, a.Body)
	}
}

// rotateKeys rotates the mesh's keys with the CLI of the version that the leader does not run. Nodes of
// both versions must then sign with new keys.
func (u *upgrade) rotateKeys(leader *harness.MixedNode) {
	u.T.Helper()
	admin := u.By(u.old)
	if leader.Program == u.old {
		admin = u.By(u.current)
	}

	signedBy := func(n *harness.MixedNode) string { return harness.KIDOf(u.T, n.SignsIn().Cookie.Value) }
	var before []string
	for _, n := range u.Nodes {
		before = append(before, signedBy(n))
	}

	admin.Run("rotate", "group", "proxies", "--wait")
	admin.Run("rotate", "session-keys", "--wait")
	for i, n := range u.Nodes {
		harness.Eventually(u.T, harness.DoneWithin, n.Name+" signs with a new key", func() error {
			if kid := signedBy(n); kid == before[i] {
				return fmt.Errorf("it signs with %s", kid)
			}
			return nil
		})
	}
}
