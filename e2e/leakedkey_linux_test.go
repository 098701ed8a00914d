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

	"github.com/iapmesh/iapmesh/node/nodetest"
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
	m := startMixedMesh(t, binary(t))
	serving := slices.Clone(m.nodes)

	t.Log("a scheduled rotation leaves the leaked key in its grace period")
	rotator := m.named("px-us")
	replace(t, rotator.config, "stop_delay:", fmt.Sprintf("rotate: [{key: %s, secret_store: {file: %s}}]\nstop_delay:",
		leakedKeyName, filepath.Join(m.dir, rotatedKeyFile)))
	rotator.restart(binary(t))
	m.run("key", "issue", "--name", leakedKeyName, "--grant", "proxy", "--ttl", "720h", "--max-uses", "0",
		"--key-out", leakedKeyFile)
	m.run("key", "schedule", leakedKeyName, "--rotate-every", "72h", "--grace", "12h", "--rotator", rotator.name)
	m.run("key", "rotate", leakedKeyName, "--by-rotator", "--wait") // the shortest period is a minute
	m.run("key", "issue", "--name", "autoscaling", "--grant", "proxy", "--max-uses", "0",
		"--key-out", "autoscaling.key")

	t.Log("after the snapshot, a proxy of ours and a proxy of the thief join")
	followsRunbook(m, "restore.md", "## Save one every night")
	ours, stolen := addMixedProxy(t, m, "px-new", "autoscaling.key"), addMixedProxy(t, m, "px-1", leakedKeyFile)
	serving = append(serving, ours)
	m.isHealthy()
	ana := serving[0].signsIn()
	stolen.answers(ana, "/", http.StatusOK)

	followsRunbook(m, "leaked-key.md", "## 1.")
	refusesLeakedKeys(t, m, "early")
	followsRunbook(m, "leaked-key.md", "## 2.", "## 3.")
	neverServes(stolen, ana)
	followsRunbook(m, "leaked-key.md", "## 4.", "## 5.")
	stolen.exitCode()
	for _, n := range serving {
		n.answers(ana, "/", http.StatusOK)
	}

	followsRunbook(m, "restore.md", "## Restore into the running mesh")
	m.run("node", "quarantine", ours.name, "--undo", "--reason", "ours", "--wait")
	refusesLeakedKeys(t, m, "late")
	says(&m.commandLine, false, "revoked", "describe", "node", stolen.name)
	for _, n := range serving {
		n.isReady()
	}
	for _, n := range serving {
		n.answers(n.signsIn(), "/far", http.StatusOK)
	}
}

// addMixedProxy starts a new proxy that joins with a key. It does not wait for the result.
func addMixedProxy(t *testing.T, m *mixedMesh, name, keyFile string) *mixedNode {
	t.Helper()
	n := &mixedNode{name: name, region: farRegion, roles: "proxy"}
	m.configure(n, nodetest.Addresses(t), filepath.Join(m.dir, keyFile))
	m.nodes = append(m.nodes, n)
	n.start(binary(t))
	return n
}

// refusesLeakedKeys checks that no proxy can join with the leaked key, or with its successor.
func refusesLeakedKeys(t *testing.T, m *mixedMesh, namePrefix string) {
	t.Helper()
	for i, file := range []string{leakedKeyFile, rotatedKeyFile} {
		n := addMixedProxy(t, m, fmt.Sprint(namePrefix, "-", i), file)
		eventually(t, readyWithin, "the key in "+file+" is refused", func() error {
			if n.readyz() == nil {
				t.Fatalf("%s has joined with the key in %s", n.name, file)
			}
			return has(n.out.String(), "revoked")
		})
	}
}

var shellExample = regexp.MustCompile("(?ms)^```sh\n(.*?)^```$")

// followsRunbook runs the commands in some sections of a runbook in a shell. Only /etc/iapmesh is replaced,
// by the test's directory.
func followsRunbook(m *mixedMesh, name string, headings ...string) {
	m.t.Helper()
	page, err := os.ReadFile(filepath.Join("../docs/runbooks", name))
	if err != nil {
		m.t.Fatal(err)
	}

	for _, heading := range headings {
		_, section, _ := strings.Cut(string(page), "\n"+heading)
		section, _, _ = strings.Cut(section, "\n## ")
		examples := shellExample.FindAllStringSubmatch(section, -1)
		if len(examples) == 0 {
			m.t.Fatalf("%s has no commands under %q", name, heading)
		}

		for _, example := range examples {
			const program = `iapmesh() { "$0" --timeout=2m "$@"; }` + "\n" // a busy machine can stall for seconds
			script := program + strings.ReplaceAll(example[1], "/etc/iapmesh", m.dir)
			cmd := exec.CommandContext(m.t.Context(), "bash", "-ec", script, binary(m.t))
			cmd.Dir, cmd.Env = m.dir, append(slices.Clone(m.env), "IAPMESH_PROFILE="+m.profile)

			out, err := cmd.CombinedOutput()
			m.t.Logf("%s%s", example[1], out)
			if err != nil {
				m.t.Fatalf("%s, %s: %v", name, heading, err)
			}
		}
	}
}
