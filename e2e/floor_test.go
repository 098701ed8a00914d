package e2e_test

import (
	"crypto/sha256"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// TestFloorKeepsNewNodesOutOfOlderMesh starts the current build in a running mesh of release 0.7, and then
// takes the way through the previous release.
func TestFloorKeepsNewNodesOutOfOlderMesh(t *testing.T) {
	t.Parallel()
	m := startMeshBelowFloor(t)
	control, proxy := m.Named("ctl-ap"), m.Named("px-us")

	t.Log("a node refuses to start, writes nothing, and starts again with its old program")
	for _, n := range []*harness.MixedNode{control, proxy} {
		n.Stop()
		m.refusesToStart(n, m.current, "ctl-eu", "ctl-us", "iapmesh delete node",
			"Upgrade every node to "+feature.Floor, "--all-nodes-stopped")
		n.Start(m.old)
		n.IsReady()
		m.keepsSessionAndBlock(n)
	}

	t.Log("the flag is refused while old control nodes run")
	control.Stop()
	control.Start(m.current, "--all-nodes-stopped")
	if code := control.ExitCode(); code == 0 || !strings.Contains(control.Out.String(), "is still running an older release") {
		t.Fatalf("with the flag, the node exited with %d, want an error about the running nodes:\n%s", code, control.Out)
	}
	control.Start(m.old)
	control.IsReady()

	t.Log("a new node refuses to run once its join has shown it the mesh, and the old program takes over")
	late := m.newProxy("late", m.old)
	late.Start(m.current)
	if code := late.ExitCode(); code == 0 || !strings.Contains(late.Out.String(), "the mesh undoes the join") {
		t.Fatalf("the new node exited with %d, want an error about the floor:\n%s", code, late.Out)
	}
	late.Start(m.old)
	late.IsReady()
	m.Nodes = append(m.Nodes, late)
	m.keepsSessionAndBlock(late)

	t.Log("once all nodes run the previous release, the upgrade works and excludes 0.7")
	for _, n := range m.Nodes {
		n.Restart(harness.Released(t))
		m.IsHealthy()
	}
	control.Restart(m.current)
	m.LedBy(control, m.usesBaseline)
	m.keepsSessionAndBlock(control)

	control.Stop()
	m.refusesToStart(control, m.old, "which this program lacks")
}

// TestFloorLetsStoppedMeshUpgrade upgrades a mesh of release 0.7 by stopping all nodes. Afterwards, 0.7 must
// fail closed, while the previous release still runs.
func TestFloorLetsStoppedMeshUpgrade(t *testing.T) {
	t.Parallel()
	m := startMeshBelowFloor(t)
	proxy := m.Named("px-us")

	for _, n := range m.Nodes {
		n.Stop()
	}
	earlierDisk := proxy.Data + ".earlier"
	must.Do(t, harness.Exec("cp", "-a", proxy.Data, earlierDisk))

	t.Log("the control nodes start only with the flag, and the proxy then needs none")
	m.refusesToStart(m.Nodes[0], m.current, "--all-nodes-stopped")
	for _, n := range m.Nodes {
		if n.IsControl() {
			n.Start(m.current, "--all-nodes-stopped")
		}
	}
	m.usesBaseline()
	proxy.Start(m.current)
	m.IsHealthy()
	for _, n := range m.Nodes {
		m.keepsSessionAndBlock(n)
	}
	m.VerifiesAuditLog()

	t.Log("0.7 refuses an upgraded data directory, and cannot join")
	proxy.Stop()
	m.refusesToStart(proxy, m.old, "which this program lacks")
	harness.Says(m.By(m.old), true, "which this node lacks", "run", "--config", m.newProxy("late", m.current).Config)

	t.Log("the mesh rolls back to the previous release")
	proxy.Start(harness.Released(t))
	for _, n := range m.Nodes {
		if n != proxy {
			n.Restart(harness.Released(t))
		}
		m.IsHealthy()
	}
	for _, n := range m.Nodes {
		m.keepsSessionAndBlock(n)
	}
	m.Nodes[0].Restart(m.current)

	t.Log("0.7 with a disk from before the upgrade is quarantined, and serves nobody")
	m.LedBy(m.Nodes[0], proxy.Stop)
	must.Do(t, os.RemoveAll(proxy.Data), os.Rename(earlierDisk, proxy.Data))
	proxy.Start(m.old)
	neverServes(proxy, m.ana) // it refuses with 421 if its quarantine has reached its view, and otherwise with 503
	harness.Says(&m.CommandLine, false, "node px-us is quarantined", "status")
}

func TestFloorAppliesToNewMeshFromTheStart(t *testing.T) {
	t.Parallel()
	mesh, control := harness.StartControlNode(t, harness.Binary(t))
	m := floorMesh{MixedMesh: mesh, old: harness.Release07(t)}
	m.usesBaseline()

	control.Stop()
	m.refusesToStart(control, m.old, "which this program lacks")

	control.Start(harness.Released(t))
	control.IsReady()
}

func TestNodeRevokedBeforeItHadTheStateSaysSo(t *testing.T) {
	t.Parallel()
	m := startMeshBelowFloor(t)
	gone := m.newProxy("gone", m.old)
	gone.Start(m.current)
	gone.ExitCode() // it joins, and then refuses the old mesh

	m.By(m.current).Run("revoke", "node", "gone", "--reason", "unused")
	gone.Start(m.current)

	if code := gone.ExitCode(); code == 0 || !strings.Contains(gone.Out.String(), "revoked") {
		t.Fatalf("the revoked node exited with %d, want an error about its revocation:\n%s", code, gone.Out)
	}
}

// floorMesh is a mesh that a release below the floor created. ana is signed in, and bob is blocked.
type floorMesh struct {
	*harness.MixedMesh
	old, current string
	ana, bob     harness.Member
}

func startMeshBelowFloor(t *testing.T) floorMesh {
	t.Helper()
	old := harness.Release07(t)
	m := floorMesh{MixedMesh: harness.StartMixedMesh(t, old), old: old, current: harness.Binary(t)}

	m.ana = m.Named("ctl-eu").SignsIn()
	m.bob = m.Named("px-us").SignsIn()
	m.By(old).Run("revoke", "user", m.bob.Subject, "--block", "--wait")
	return m
}

// keepsSessionAndBlock checks that a node serves ana's session, and refuses bob's session and sign-in.
func (m floorMesh) keepsSessionAndBlock(n *harness.MixedNode) {
	m.T.Helper()
	n.Answers(m.ana, "/", http.StatusOK)
	n.Answers(m.bob, "/", http.StatusUnauthorized)

	browser := dev.NewBrowser(m.ClientConfig(n.Dial))
	defer browser.Client.CloseIdleConnections()
	page, err := browser.SignIn(m.T.Context(), "https://"+harness.MixedAppHost+"/", m.bob.Email, harness.UserSecret)
	must.Do(m.T, err)
	if page.StatusCode != http.StatusForbidden {
		m.T.Errorf("the blocked user's sign-in at %s ended with %s, want 403", n.Name, page.Status)
	}
}

// usesBaseline waits until the leader reports the features that exclude nodes below the floor.
func (m floorMesh) usesBaseline() {
	m.T.Helper()
	harness.Eventually(m.T, harness.ReadyWithin, "the mesh uses the features of the floor", func() error {
		status, err := m.Status()
		if err != nil {
			return err
		}
		if missing := feature.Missing(feature.Baseline(), status.GetCompatibility().GetFeaturesInUse()); len(missing) > 0 {
			return fmt.Errorf("it lacks %q", missing)
		}
		return nil
	})
}

// refusesToStart runs a program on a stopped node. The program must exit with an error that contains each
// text in want, and must leave the data directory as it was.
func (m floorMesh) refusesToStart(n *harness.MixedNode, program string, want ...string) {
	m.T.Helper()
	before := fileSums(m.T, n.Data)
	printed := len(n.Out.String())

	n.Start(program)
	if n.ExitCode() == 0 {
		m.T.Fatalf("%s exited with 0 on %s, want it to refuse to start", program, n.Name)
	}

	out := n.Out.String()[printed:]
	for _, text := range want {
		if !strings.Contains(out, text) {
			m.T.Errorf("the output of %s lacks %q:\n%s", n.Name, text, out)
		}
	}
	if diff := cmp.Diff(before, fileSums(m.T, n.Data)); diff != "" {
		m.T.Errorf("%s changed the data directory of %s (-before +after):\n%s", program, n.Name, diff)
	}
}

// newProxy configures a proxy that has yet to join, with a key for one use that the given CLI issues.
func (m floorMesh) newProxy(name, cli string) *harness.MixedNode {
	m.T.Helper()
	key := filepath.Join(m.Dir, name+".key")
	m.By(cli).Run("issue", "key", "--name", name, "--grant", "proxy", "--max-uses", "1", "--key-out", key)

	n := &harness.MixedNode{Name: name, Region: "eu", Roles: "proxy"}
	m.Configure(n, nodetest.Addresses(m.T), key)
	return n
}

// fileSums returns the SHA-256 of each file in a directory tree, by path.
func fileSums(t testing.TB, dir string) map[string]string {
	t.Helper()
	sums := map[string]string{}
	must.Do(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() {
			return err
		}
		data, err := os.ReadFile(path)
		sums[path] = fmt.Sprintf("%x", sha256.Sum256(data))
		return err
	}))
	return sums
}
