package e2e_test

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/version"
)

// TestRollingUpgrade upgrades a mesh of the newest release to this program while users ask, one node at a
// time, and goes back in another order.
func TestRollingUpgrade(t *testing.T) {
	t.Parallel()
	upgradesAndGoesBack(t, released(t), version.PreviousRelease)
}

// TestReleaseUpgradesFromOlderReleases does the same with meshes that skip releases.
func TestReleaseUpgradesFromOlderReleases(t *testing.T) {
	t.Parallel()
	if os.Getenv("IAPMESH_RELEASE") == "" {
		t.Skip("make e2e-release runs this test")
	}
	t.Run("0.2", func(t *testing.T) { upgradesAndGoesBack(t, release02(t), "0.2") })
	t.Run("0.3", func(t *testing.T) { upgradesAndGoesBack(t, release03(t), "0.3") })
}

func upgradesAndGoesBack(t *testing.T, old, release string) {
	up, back := []string{"ctl-eu", "px-us", "ctl-us", "ctl-ap"}, []string{"ctl-us", "ctl-eu", "ctl-ap", "px-us"}
	u := &upgrade{mixedMesh: startMixedMesh(t, old), old: old, release: release, current: binary(t),
		began: time.Now()}
	ana, bob := u.named("ctl-eu").signsIn(), u.named("px-us").signsIn()
	u.named("ctl-ap").answers(bob, "/", http.StatusOK)
	u.by(old).run("revoke", "user", bob.subject, "--block", "--wait")
	if release == "0.2" {
		says(u.by(u.current), true, "the leader's release does not know --private",
			"key", "issue", "--name", "plant", "--private", "--grant", "proxy", "--region", "plant", "--routes", "app")
	}
	u.load = startLoad(u.mixedMesh, ana, bob)

	// The command lines take turns, so that each meets leaders of both programs.
	admins := []*commandLine{u.by(old), u.by(u.current)}
	for i, name := range up {
		u.replace(name, u.current)
		u.underEachLeader(func(*mixedNode) { u.changesTakeEffect(admins[i%2]) })
		if i == 1 {
			u.underEachLeader(u.rotateKeys)
			u.underEachLeader(u.revokedMeansOut)
			if release == "0.2" {
				u.ledBy(u.named("ctl-eu"), u.featuresOf03Wait)
			}
		}
	}
	eventually(t, doneWithin, "revoke user no longer warns of old nodes", func() error {
		if out := admins[1].run("revoke", "user", "dev/nobody"); !strings.Contains(out, "must authenticate anew") {
			return errors.New(out)
		}
		return nil
	})
	for i, name := range back {
		u.replace(name, old)
		u.underEachLeader(func(*mixedNode) { u.changesTakeEffect(admins[(i+1)%2]) })
	}

	u.load.goesOn()
	u.load.stop()
	t.Logf("%d rounds of requests, %d sign-ins", u.load.rounds(), u.users)
	for _, n := range u.nodes {
		for _, revoked := range u.revoked {
			n.answers(revoked, "/", http.StatusUnauthorized)
		}
	}
	for _, admin := range admins {
		admin.verifiesAuditLog()
	}
}

// upgrade is a mesh under load whose nodes change between two programs.
type upgrade struct {
	*mixedMesh
	old, current string
	release      string // of the old program
	load         *load
	began        time.Time
	revoked      []member
}

// oldLacks reports whether the old program lacks a feature.
func (u *upgrade) oldLacks(name string) bool {
	return !slices.Contains(feature.All().Of(u.release), name)
}

// replace restarts a node with a program. It is stopped while visitors use it, and they get no help but
// /readyz. Only 0.2 is drained first, because it can lose a request when it stops.
func (u *upgrade) replace(name, program string) {
	u.t.Helper()
	n := u.named(name)
	u.t.Logf("%4.1f s: %s changes to %s", time.Since(u.began).Seconds(), name, program)
	u.load.goesOn()
	undo := func() {}
	if n.program == u.old && u.release == "0.2" {
		undo = u.load.drain(n)
	}
	n.stop()
	undo()
	n.start(program)
	n.isReady()
	u.load.reconnect()
	u.isHealthy()
}

// underEachLeader calls f once for each program that a control node runs, while such a node leads.
func (u *upgrade) underEachLeader(f func(leader *mixedNode)) {
	u.t.Helper()
	for _, program := range []string{u.old, u.current} {
		if i := slices.IndexFunc(u.nodes, func(n *mixedNode) bool {
			return n.isControl() && n.program == program
		}); i >= 0 {
			u.ledBy(u.nodes[i], func() { f(u.nodes[i]) })
		}
	}
}

// changesTakeEffect signs a user in at each node. Then an administrator changes a route and revokes one of the
// users. When the command says that this is in force, every node must decide by it.
func (u *upgrade) changesTakeEffect(admin *commandLine) {
	u.t.Helper()
	var users []member
	for _, n := range u.nodes {
		users = append(users, n.signsIn())
	}
	turn := len(u.revoked)
	leaves, stays := users[turn%len(users)], users[(turn+1)%len(users)]
	path := fmt.Sprintf("/change-%d", turn)
	route := u.route("changing", "/changing", "") + "upstream_path: " + path + "\n"
	admin.run("apply", "-f", u.write("route.yaml", route), "--wait")
	for _, n := range u.nodes {
		if got := n.answers(leaves, "/changing", http.StatusOK).Path; got != path {
			u.t.Fatalf("%s forwards to %s, although the change to %s is said to be in force", n.name, got, path)
		}
	}
	admin.run("revoke", "user", leaves.subject, "--wait")
	u.revoked = append(u.revoked, leaves)
	for _, n := range u.nodes {
		n.answers(leaves, "/", http.StatusUnauthorized)
		n.answers(stays, "/", http.StatusOK)
	}
}

// revokedMeansOut revokes, blocks and unblocks a user while ctl-ap runs the released program. If that one does
// not ask revoked users for credentials, the command must say so.
func (u *upgrade) revokedMeansOut(*mixedNode) {
	u.t.Helper()
	admin, old, current := u.by(u.current), u.named("ctl-ap"), u.named("px-us")
	who := old.signsIn()
	out := admin.run("revoke", "user", who.subject, "--wait")
	warns := strings.Contains(out, "too old to ask") && strings.Contains(out, old.name) &&
		strings.Contains(out, who.subject+" --block")
	if warns != u.oldLacks(feature.Reauthentication) {
		u.t.Errorf("%s runs %s, and revoke user says:\n%s", old.name, u.release, out)
	}

	if u.oldLacks(feature.Consents) {
		_, err := admin.try("revoke", "consent", "mcp-4f1c")
		said := fmt.Sprint(err)
		if !strings.Contains(said, "too old to refuse its client") || !strings.Contains(said, old.name) {
			u.t.Errorf("%s ignores the end of a consent, and revoke consent says: %v", old.name, err)
		}
	} else {
		admin.run("revoke", "consent", "mcp-4f1c")
	}

	stolen := []member{who, old.signsInAgain(who), current.signsInAgain(who)}
	out = admin.run("revoke", "user", who.subject, "--block", "--wait")
	_, ignoring, _ := strings.Cut(out, "refuse only the account: ")
	if strings.Contains(ignoring, old.name) != u.oldLacks(feature.BlockAddress) {
		u.t.Errorf("%s runs %s, and revoke user --block says:\n%s", old.name, u.release, out)
	}

	admin.run("delete", "revocation", who.subject, "--wait")
	who = old.signsInAgain(who)
	for _, n := range u.nodes {
		for _, session := range stolen {
			n.answers(session, "/", http.StatusUnauthorized)
		}
		n.answers(who, "/", http.StatusOK)
	}
}

// featuresOf03Wait tries to use what nodes of 0.2 do not understand.
func (u *upgrade) featuresOf03Wait() {
	u.t.Helper()
	admin := u.by(u.current)
	const server = "{kind: Route, name: server, hosts: [server.localhost], "
	for name, route := range map[string]string{
		"mcp":        u.route("tools", "/mcp", "") + "mcp: {}\n",
		"kubernetes": u.route("app", "/", "") + "kubernetes: {}\n",
		"postgres":   server + "upstreams: [{url: 'postgres://127.0.0.1:1'}], postgres: {accounts: {a: a}}}",
		"ssh": server + "ssh: {accounts: [a]}, upstreams: [{url: 'ssh://127.0.0.1:1', host_key: " +
			"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl}]}",
	} {
		says(admin, true, "uses feature "+name+", which these nodes lack", "apply", "-f", u.write("new.yaml", route))
	}
}

// rotateKeys replaces the mesh's keys by the command line that the leader does not run. Nodes of both programs
// must then sign with new keys.
func (u *upgrade) rotateKeys(leader *mixedNode) {
	u.t.Helper()
	admin := u.by(u.old)
	if leader.program == u.old {
		admin = u.by(u.current)
	}
	signedBy := func(n *mixedNode) string { return kidOf(u.t, n.signsIn().cookie.Value) }
	var before []string
	for _, n := range u.nodes {
		before = append(before, signedBy(n))
	}
	admin.run("rotate", "group", "proxies", "--wait")
	admin.run("rotate", "session-keys", "--wait")
	for i, n := range u.nodes {
		eventually(u.t, doneWithin, n.name+" signs with a new key", func() error {
			if kid := signedBy(n); kid == before[i] {
				return fmt.Errorf("it signs with %s", kid)
			}
			return nil
		})
	}
}
