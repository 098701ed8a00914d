package e2e_test

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// The names that docs/runbooks/leaked-key.md uses.
const (
	leakedKeyName = "us-east-proxies"
	leakedKeyFile = "found.txt"
)

// rotatedKeyFile is where the rotator stores the successors of the leaked key.
const rotatedKeyFile = "rotated.key"

// TestLeakedKeyStaysRevoked follows the runbook for a key that has been rotated since it leaked. Then it
// restores a snapshot in which the key still works, and which lacks the newest proxies.
func TestLeakedKeyStaysRevoked(t *testing.T) {
	t.Parallel()
	m := harness.StartMixedMesh(t, harness.Binary(t))
	serving := slices.Clone(m.Nodes)

	t.Log("a scheduled rotation leaves the leaked key in its grace period")
	rotator := m.Named("px-us")
	harness.ReplaceInFile(t, rotator.Config, "stop_delay:", fmt.Sprintf("rotate: [{key: %s, secret_store: {file: %s}}]\nstop_delay:",
		leakedKeyName, filepath.Join(m.Dir, rotatedKeyFile)))
	rotator.Restart(harness.Binary(t))
	m.Run("issue", "key", "--name", leakedKeyName, "--grant", "proxy", "--ttl", "720h", "--max-uses", "0",
		"--key-out", leakedKeyFile)
	m.Run("schedule", "key", leakedKeyName, "--rotate-every", "72h", "--grace", "12h", "--rotator", rotator.Name)
	m.Run("rotate", "key", leakedKeyName, "--by-rotator", "--wait") // the shortest period is a minute
	m.Run("issue", "key", "--name", "autoscaling", "--grant", "proxy", "--max-uses", "0",
		"--key-out", "autoscaling.key")

	t.Log("after the snapshot, a legitimate proxy and an attacker's proxy join")
	followsRunbook(m, "restore.md", "## Save a snapshot")
	ours, stolen := addMixedProxy(t, m, "px-new", "autoscaling.key"), addMixedProxy(t, m, "px-1", leakedKeyFile)
	serving = append(serving, ours)
	m.IsHealthy()
	ana := serving[0].SignsIn()
	stolen.Answers(ana, "/", http.StatusOK)

	followsRunbook(m, "leaked-key.md", "## 1.")
	refusesLeakedKeys(t, m, "early")
	followsRunbook(m, "leaked-key.md", "## 2.", "## 3.")
	neverServes(stolen, ana)
	followsRunbook(m, "leaked-key.md", "## 4.", "## 5.")
	stolen.ExitCode()
	for _, n := range serving {
		n.Answers(ana, "/", http.StatusOK)
	}

	followsRunbook(m, "restore.md", "## Restore into the running mesh")
	m.Run("quarantine", "node", ours.Name, "--undo", "--reason", "ours", "--wait")
	refusesLeakedKeys(t, m, "late")
	harness.Says(&m.CommandLine, false, "revoked", "describe", "node", stolen.Name)
	for _, n := range serving {
		n.IsReady()
	}
	for _, n := range serving {
		n.Answers(n.SignsIn(), "/far", http.StatusOK)
	}
}

// addMixedProxy starts a new proxy that joins with a key. It does not wait for the result.
func addMixedProxy(t *testing.T, m *harness.MixedMesh, name, keyFile string) *harness.MixedNode {
	t.Helper()
	n := &harness.MixedNode{Name: name, Region: harness.FarRegion, Roles: "proxy"}
	m.Configure(n, nodetest.Addresses(t), filepath.Join(m.Dir, keyFile))
	m.Nodes = append(m.Nodes, n)
	n.Start(harness.Binary(t))
	return n
}

// refusesLeakedKeys checks that no proxy can join with the leaked key, or with its successor.
func refusesLeakedKeys(t *testing.T, m *harness.MixedMesh, namePrefix string) {
	t.Helper()
	for i, file := range []string{leakedKeyFile, rotatedKeyFile} {
		n := addMixedProxy(t, m, fmt.Sprint(namePrefix, "-", i), file)
		harness.Eventually(t, harness.ReadyWithin, "the key in "+file+" is refused", func() error {
			if n.Readyz() == nil {
				t.Fatalf("%s joined with the revoked key in %s, want it refused", n.Name, file)
			}
			return harness.Contains(n.Out.String(), "revoked")
		})
	}
}

var shellExample = regexp.MustCompile("(?ms)^```sh\n(.*?)^```$")

// followsRunbook runs the commands in some sections of a runbook in a shell. Only /etc/iapmesh is replaced,
// by the test's directory.
func followsRunbook(m *harness.MixedMesh, name string, headings ...string) {
	m.T.Helper()
	page, err := os.ReadFile(filepath.Join("../docs/runbooks", name))
	if err != nil {
		m.T.Fatal(err)
	}

	for _, heading := range headings {
		_, section, _ := strings.Cut(string(page), "\n"+heading)
		section, _, _ = strings.Cut(section, "\n## ")
		examples := shellExample.FindAllStringSubmatch(section, -1)
		if len(examples) == 0 {
			m.T.Fatalf("%s has no commands under %q", name, heading)
		}

		for _, example := range examples {
			const program = `iapmesh() { "$0" --timeout=2m "$@"; }` + "\n" // a busy machine can stall for seconds
			script := program + strings.ReplaceAll(example[1], "/etc/iapmesh", m.Dir)
			cmd := exec.CommandContext(m.T.Context(), "bash", "-ec", script, harness.Binary(m.T))
			cmd.Dir, cmd.Env = m.Dir, append(slices.Clone(m.Env), "IAPMESH_PROFILE="+m.Profile)

			out, err := cmd.CombinedOutput()
			m.T.Logf("%s%s", example[1], out)
			if err != nil {
				m.T.Fatalf("a command in %s under %s failed: %v", name, heading, err)
			}
		}
	}
}
