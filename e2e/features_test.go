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

	"github.com/iapmesh/iapmesh/internal/dev"
	"github.com/iapmesh/iapmesh/internal/version"
	"github.com/iapmesh/iapmesh/node/nodetest"
)

// buildNextRelease builds this source with two more fields of a route: require_device, with its row in the
// table of features, and forgotten, without one.
func buildNextRelease(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	replace := map[string]string{}
	for _, edit := range []struct{ file, after, add string }{
		{"../node/resource/route.go", "type Route struct {\n",
			"RequireDevice bool `json:\"require_device,omitempty\" yaml:\"require_device\"`\n" +
				"Forgotten bool `json:\"forgotten,omitempty\" yaml:\"forgotten\"`\n"},
		{"../internal/feature/features.go", "return Table{\n",
			`{Name: "posture", Since: "99.0", Resources: []string{"Route.require_device"}},` + "\n"},
	} {
		path, _ := filepath.Abs(edit.file)
		source, err := os.ReadFile(path)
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

// says runs a command until what it prints has a text. fails is whether it must end with an error.
func says(c *commandLine, fails bool, text string, args ...string) {
	c.t.Helper()
	eventually(c.t, doneWithin, "iapmesh "+strings.Join(args, " "), func() error {
		out, err := c.try(args...)
		if all := fmt.Sprint(out, err); (err != nil) != fails || !strings.Contains(all, text) {
			return fmt.Errorf("want %q: %s", text, all)
		}
		return nil
	})
}

// neverServes asks a node for a user until the node says that it is quarantined.
func neverServes(n *mixedNode, u member) {
	t := n.mesh.t
	t.Helper()
	c := dev.Client(n.mesh.clientConfig(n.dial))
	defer c.CloseIdleConnections()
	eventually(t, readyWithin, n.name+" knows of its quarantine", func() error {
		ready := n.readyz()
		if _, err := u.asks(c, http.MethodGet, "/", http.StatusOK); err == nil {
			t.Fatalf("%s serves %s", n.name, u.email)
		}
		if ready == nil || !strings.Contains(ready.Error(), "this node is quarantined") {
			return fmt.Errorf("/readyz: %w", ready)
		}
		return nil
	})
}

// TestFeatureGate runs the newest release and this program beside a next one, whose routes have a new field.
// Each change also denies ana, whom a node that ignores it would serve.
func TestFeatureGate(t *testing.T) {
	old, next := released(t), buildNextRelease(t) // before the parallel tests, whose time it would take
	t.Parallel()
	m := startMixedMesh(t, next, joinableBy(version.PreviousRelease))
	admin, proxy, control := m.by(next), m.named("px-us"), m.named("ctl-ap")
	ana := m.named("ctl-eu").signsIn()
	denyWith := func(field string) string {
		return m.write(field+".yaml", m.route("app", "/", "")+field+": true\ndeny: [{users: ["+ana.subject+"]}]\n")
	}

	t.Log("a node that cannot read a change does not count, and serves nobody")
	proxy.restart(binary(t))
	says(admin, true, `in force on 3 of 4 nodes; waiting for px-us (the newest configuration is not in force: `+
		`Route/app: json: unknown field "forgotten"`, "apply", "-f", denyWith("forgotten"), "--wait", "--wait-timeout=2s")
	proxy.answers(ana, "/", http.StatusServiceUnavailable)
	admin.run("apply", "-f", m.write("plain.yaml", m.route("app", "/", "")), "--wait")

	t.Log("a feature waits for a node of the release")
	proxy.restart(old)
	m.isHealthy()
	change := denyWith("require_device")
	says(admin, true, "uses feature posture, which these nodes lack: px-us.", "diff", "-f", change)
	says(admin, true, "--quarantine-outdated", "apply", "-f", change)
	says(admin, false, "nodes can go back to", "status")
	proxy.answers(ana, "/", http.StatusOK)

	t.Log("one flag quarantines it")
	control.stop()
	says(admin, false, "update", "apply", "-f", change, "--quarantine-outdated")
	says(admin, false, "node px-us is quarantined, and lacks feature posture", "status")
	says(admin, false, "nodes cannot go back to", "status")
	eventually(t, readyWithin, "px-us is not ready", func() error {
		if proxy.readyz() == nil {
			return errors.New("it is")
		}
		return nil
	})
	neverServes(proxy, ana)

	t.Log("a node that was away returns with the release")
	control.start(old)
	neverServes(control, ana)
	says(admin, false, "node ctl-ap is quarantined, and lacks feature posture", "status")

	t.Log("the release cannot join")
	address := nodetest.Addresses(t)
	says(m.by(old), true, "the mesh uses feature posture, which this node lacks", "run", "--config",
		m.write("late.yaml", fmt.Sprintf("name: late\nregion: eu\nroles: [aggregator]\ndata_dir: %s\n"+
			"listen: {mesh: '%s', gossip: '%s', ops: '%s'}\njoin: {addresses: ['%s'], key: {file: %s}}\n",
			t.TempDir(), address(), address(), address(), m.nodes[0].api, filepath.Join(m.dir, "bootstrap.key"))))

	t.Log("after its upgrade, a node is released and decides by the change")
	proxy.stop()
	proxy.start(next)
	const release = "node quarantine px-us --undo --reason upgraded"
	says(admin, false, "(iapmesh "+release+")", "status")
	says(admin, false, "px-us", strings.Fields(release)...)
	admin.run("apply", "-f", m.write("far.yaml", m.route("far", "/farther", farRegion)), "--wait")
	proxy.isReady()
	proxy.answers(ana, "/", http.StatusForbidden)

	t.Log("older programs do not start on its data")
	proxy.stop()
	says(m.by(old), true, proxy.data, "run", "--config", proxy.config)
	says(m.by(binary(t)), true, "its mesh uses feature posture, which this program lacks", "run", "--config", proxy.config)
}
