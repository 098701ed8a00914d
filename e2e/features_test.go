package e2e_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// buildNextRelease builds the current source with two extra route fields: require_device, which has a row
// in the feature table, and forgotten, which does not. It also adds a setting, an on_stale value and a
// resource kind.
func buildNextRelease(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	replace := map[string]string{}
	for _, edit := range []struct{ file, after, add string }{
		{"../node/resource/route.go", "type Route struct {\n",
			"RequireDevice bool `json:\"require_device,omitempty\" yaml:\"require_device\"`\n" +
				"Forgotten bool `json:\"forgotten,omitempty\" yaml:\"forgotten\"`\n"},
		{"../node/resource/kinds.go", "type Settings struct {\n",
			"Lockdown bool `json:\"lockdown,omitempty\" yaml:\"lockdown\"`\n"},
		{"../node/resource/routevalidation.go", `p.oneOf("on_stale", r.OnStale, `, `"queue", `},
		{"../node/resource/resource.go", "switch kind {\n", "case \"Quota\": return &quota{}, nil\n"},
		{"../node/resource/parse.go", "\n)\n", `type quota Zone
			func (q *quota) Ref() Ref { return Ref{"Quota", q.Name} }
			func (*quota) validate() error { return nil }
			func (*quota) setSource(string, int) {}` + "\n"},
		{"../internal/feature/features.go", "Table{\n",
			`{Name: "posture", Since: "99.0", Resources: []string{"Route.require_device"}},` + "\n"},
	} {
		path, _ := filepath.Abs(edit.file)
		source, err := os.ReadFile(path)
		if !strings.Contains(string(source), edit.after) {
			t.Fatalf("%s no longer contains %q (read error: %v)", edit.file, edit.after, err)
		}

		replace[path] = filepath.Join(dir, filepath.Base(path))
		edited := strings.Replace(string(source), edit.after, edit.after+edit.add, 1)
		if err := errors.Join(err, os.WriteFile(replace[path], []byte(edited), 0o600)); err != nil {
			t.Fatal(err)
		}
	}

	overlay, program := filepath.Join(dir, "overlay.json"), filepath.Join(dir, "iapmesh-next")
	text, err := json.Marshal(struct{ Replace map[string]string }{replace})
	if err := errors.Join(err, os.WriteFile(overlay, text, 0o600)); err != nil {
		t.Fatal(err)
	}

	build := exec.CommandContext(t.Context(), "go", "build", "-overlay", overlay, "-ldflags=-s -w", "-o", program,
		"../cmd/iapmesh")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build the next release: %v\n%s", err, out)
	}
	return program
}

// neverServes repeats a user's request until the node reports that it is quarantined, and fails the test if
// any request is served.
func neverServes(n *harness.MixedNode, u harness.Member) {
	t := n.Mesh.T
	t.Helper()
	c := dev.Client(n.Mesh.ClientConfig(n.Dial))
	defer c.CloseIdleConnections()
	harness.Eventually(t, harness.ReadyWithin, n.Name+" knows of its quarantine", func() error {
		ready := n.Readyz()
		if _, err := u.Asks(c, http.MethodGet, "/", http.StatusOK); err == nil {
			t.Fatalf("%s served %s, want every request refused", n.Name, u.Email)
		}
		if ready == nil || !strings.Contains(ready.Error(), "this node is quarantined") {
			return fmt.Errorf("/readyz: %w", ready)
		}
		return nil
	})
}

// TestNewFeatureIsRefusedWhileAnyNodeRunsOlderRelease runs the latest release and the current build alongside a simulated next release, whose
// routes have a new field. Each change also denies ana, so a node that ignored the change would wrongly
// serve her.
func TestNewFeatureIsRefusedWhileAnyNodeRunsOlderRelease(t *testing.T) {
	old, next := harness.Released(t), buildNextRelease(t) // build before the parallel tests start, so as not to slow them down
	t.Parallel()
	m := harness.StartMixedMesh(t, next)
	admin, proxy, control := m.By(next), m.Named("px-us"), m.Named("ctl-ap")
	ana := m.Named("ctl-eu").SignsIn()
	denyWith := func(field string) string {
		return m.Write(field+".yaml", m.Route("app", "/", "")+field+": true\ndeny: [{users: ["+ana.Subject+"]}]\n")
	}

	t.Log("a change is not reported as in force on a node that cannot parse it, and that node serves nobody")
	proxy.Restart(harness.Binary(t))
	harness.Says(admin, true, `in force on 3 of 4 nodes; waiting for px-us (the newest configuration is not in force: `+
		`Route/app: json: unknown field "forgotten"`, "apply", "-f", denyWith("forgotten"), "--wait", "--wait-timeout=2s")
	proxy.Answers(ana, "/", http.StatusServiceUnavailable)
	admin.Run("apply", "-f", m.Write("plain.yaml", m.Route("app", "/", "")), "--wait")

	t.Log("a new feature is refused while a node runs the released version")
	proxy.Restart(old)
	m.IsHealthy()
	change := denyWith("require_device")
	harness.Says(admin, true, "uses feature posture, which these nodes lack: px-us.", "diff", "-f", change)
	harness.Says(admin, true, "--quarantine-outdated", "apply", "-f", change)
	harness.Says(admin, false, "nodes can go back to", "status")
	proxy.Answers(ana, "/", http.StatusOK)

	t.Log("--quarantine-outdated quarantines the outdated node")
	control.Stop()
	harness.Says(admin, false, "update", "apply", "-f", change, "--quarantine-outdated")
	harness.Says(admin, false, "node px-us is quarantined and lacks feature posture", "status")
	harness.Says(admin, false, "nodes cannot go back to", "status", "-o", "wide")
	harness.Eventually(t, harness.ReadyWithin, "px-us is not ready", func() error {
		if proxy.Readyz() == nil {
			return errors.New("it is")
		}
		return nil
	})
	neverServes(proxy, ana)

	t.Log("a node that was stopped and returns with the released version is quarantined")
	control.Start(old)
	neverServes(control, ana)
	harness.Says(admin, false, "node ctl-ap is quarantined and lacks feature posture", "status")

	t.Log("a new node with the released version cannot join")
	address := nodetest.Addresses(t)
	harness.Says(m.By(old), true, "the mesh uses feature posture, which this node lacks", "run", "--config",
		m.Write("late.yaml", fmt.Sprintf("name: late\nregion: eu\nroles: [aggregator]\ndata_dir: %s\n"+
			"listen: {mesh: '%s', gossip: '%s', ops: '%s'}\njoin: {addresses: ['%s'], key: {file: %s}}\n",
			t.TempDir(), address(), address(), address(), m.Nodes[0].API, filepath.Join(m.Dir, "bootstrap.key"))))

	t.Log("after its upgrade, a node leaves quarantine and enforces the change")
	proxy.Stop()
	proxy.Start(next)
	const release = "quarantine node px-us --undo --reason upgraded"
	harness.Says(admin, false, "(iapmesh "+release+")", "status")
	harness.Says(admin, false, "px-us", strings.Fields(release)...)
	admin.Run("apply", "-f", m.Write("far.yaml", m.Route("far", "/farther", harness.FarRegion)), "--wait")
	proxy.IsReady()
	proxy.Answers(ana, "/", http.StatusForbidden)

	checkOlderCLI(t, m, next, ana)

	t.Log("older binaries refuse to start on the upgraded node's data directory")
	proxy.Stop()
	harness.Says(m.By(old), true, proxy.Data, "run", "--config", proxy.Config)
	harness.Says(m.By(harness.Binary(t)), true, "its mesh uses feature posture, which this program lacks", "run", "--config", proxy.Config)
}
