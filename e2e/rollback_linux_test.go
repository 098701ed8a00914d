package e2e_test

import (
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// policyWithNewField uses a feature that release 0.8 lacks, and newField matches it in an export.
const policyWithNewField = `kind: Policy
name: no-secrets
cedar: '@id("s") forbid (principal, action, resource) when { context.http.path == "/secrets" };'
accept: [deny_typo]
`

var newField = regexp.MustCompile(`accept:\s+- deny_typo\n`)

// TestReleaseRollsBackFromSnapshot runs the commands of "Roll back from a snapshot" in docs/upgrading.md.
// The only aggregator either becomes the restored node or has to rejoin.
func TestReleaseRollsBackFromSnapshot(t *testing.T) {
	t.Parallel()
	if os.Getenv("IAPMESH_RELEASE") == "" {
		t.Skip("make e2e-release runs this test")
	}

	t.Run("aggregator is restored", func(t *testing.T) { rollsBackFromSnapshot(t, false) })
	t.Run("aggregator rejoins", func(t *testing.T) { rollsBackFromSnapshot(t, true) })
}

func rollsBackFromSnapshot(t *testing.T, dedicatedAggregator bool) {
	old := harness.Released(t)
	m := &snapshotRollback{MixedMesh: harness.StartMixedMesh(t, old), old: old}
	m.aggregator = m.Nodes[0]
	if dedicatedAggregator {
		m.moveAggregator()
	}

	proxy := m.Named("px-us")
	m.By(old).Run("issue", "key", "--name", "stolen", "--grant", "proxy", "--key-out", "stolen.key")
	m.By(old).Run("apply", "-f", m.Write("closed.yaml", m.Route("closed", "/closed", "")))
	ana := proxy.SignsIn()
	m.By(old).Run("save", "snapshot", "--out", "before.snapshot")

	for _, n := range m.Nodes {
		n.Restart(harness.Binary(t))
	}

	harness.Says(&m.CommandLine, false, "rollback_ends",
		"apply", "--wait", "-o", "json", "-f", m.Write("new.yaml", policyWithNewField))
	closed := strings.Replace(m.Route("closed", "/closed", ""), "dev/staff", "dev/board", 1)
	m.Run("apply", "-f", m.Write("closed.yaml", closed))
	bob := proxy.SignsIn()
	m.Run("revoke", "user", bob.Subject, "--block", "--wait")
	m.Run("revoke", "key", "stolen", "--cascade", "keep", "--reason", "stolen", "--wait")

	proxy.Stop()
	proxy.Start(old)
	if proxy.ExitCode() == 0 {
		t.Fatal("the old release exited 0 on the upgraded data directory, want it to refuse to start")
	}
	proxy.Start(harness.Binary(t))
	proxy.IsReady()
	m.VerifiesAuditLog()
	before := must.Get(m.Audit())

	m.followGuide()

	after := must.Get(m.By(old).Audit())
	for _, r := range before {
		i := slices.Index(after, r)
		if i < 0 {
			t.Fatalf("the audit record %+v is missing after the rollback", r)
		}
		after = slices.Delete(after, i, i+1)
	}

	harness.Says(m.By(old), false, "KEY_STATE_REVOKED", "describe", "key", "stolen", "-o", "json")
	for _, n := range m.Nodes {
		if strings.Contains(n.Roles, "proxy") {
			n.Answers(ana, "/", http.StatusUnauthorized)
			n.Answers(n.SignsInAgain(ana), "/closed", http.StatusForbidden)
		}
	}

	browser := dev.NewBrowser(m.ClientConfig(proxy.Dial))
	defer browser.Client.CloseIdleConnections()
	page, err := browser.SignIn(t.Context(), "https://"+harness.MixedAppHost+"/", bob.Email, harness.UserSecret)
	must.Do(t, err)
	if page.StatusCode != http.StatusForbidden {
		t.Errorf("the blocked user's sign-in ended with %s, want 403", page.Status)
	}
}

// snapshotRollback is a mesh that is rolled back to the old release. Its first node is the one that
// restores the snapshot.
type snapshotRollback struct {
	*harness.MixedMesh
	old        string
	aggregator *harness.MixedNode
}

// moveAggregator replaces the first node with a dedicated aggregator.
func (m *snapshotRollback) moveAggregator() {
	admin, former := m.By(m.old), m.Nodes[0]
	admin.Run("issue", "key", "--name", "agg", "--grant", "aggregator", "--key-out", "first-agg.key")
	m.Nodes = m.Nodes[1:]

	n := &harness.MixedNode{Name: "agg", Region: "eu", Roles: "aggregator"}
	m.Configure(n, nodetest.Addresses(m.T), filepath.Join(m.Dir, "first-agg.key"))
	m.Nodes, m.aggregator = slices.Insert(m.Nodes, 1, n), n
	n.Start(m.old)
	n.IsReady()

	admin.Run("transfer", "leader", m.Nodes[0].Name)
	harness.Says(admin, false, "verified", "verify", "audit", "--aggregator", n.Name)
	former.Stop()
	harness.Says(admin, false, "left", "leave", "--config", former.Config)
}

// followGuide runs the guide's commands, and performs the manual steps that its text describes.
func (m *snapshotRollback) followGuide() {
	restored := m.Nodes[0]
	m.runStep("1.", restored)
	latest := must.Get(os.ReadFile(filepath.Join(m.Dir, "latest.yaml")))
	m.Write("latest.yaml", newField.ReplaceAllString(string(latest), ""))

	for _, n := range slices.Backward(m.Nodes) {
		if n != m.aggregator {
			n.Stop()
		}
	}
	m.runStep("2.", restored)

	m.aggregator.Stop()
	for _, n := range m.Nodes {
		m.runStep("3.", n)
	}
	restored.Start(m.old)
	m.runStep("4.", restored)

	for _, n := range m.Nodes[1:] {
		m.runStep("5.", n)
		config, _, _ := strings.Cut(string(must.Get(os.ReadFile(n.Config))), "join: ")
		m.Write(n.Name+".yaml", config+"join: {addresses: ['"+restored.API+"'], key: {file: "+n.Name+".key}}\n")
		n.Start(m.old)
		n.IsReady()
	}

	m.runStep("6.", restored)
	m.runStep("7.", restored)
}

// runStep runs the commands of a numbered step as if on a node's machine.
func (m *snapshotRollback) runStep(number string, n *harness.MixedNode) {
	m.T.Helper()
	_, section, _ := strings.Cut(string(must.Get(os.ReadFile("../docs/upgrading.md"))), "\n### "+number)
	section, _, _ = strings.Cut(section, "\n##")
	examples := shellExample.FindAllStringSubmatch(section, -1)
	if len(examples) == 0 {
		m.T.Fatalf("step %s of docs/upgrading.md has no commands", number)
	}

	program := m.old
	if number == "1." {
		program = harness.Binary(m.T)
	}

	const prelude = `iapmesh() { "$0" --timeout=2m "$@"; }` + "\n"
	forNode := strings.NewReplacer("/etc/iapmesh/node.yaml", n.Config, "/var/lib/iapmesh", n.Data,
		"NAME=px-1", "NAME="+n.Name, "REGION=us-east", "REGION="+n.Region,
		"ROLES=proxy", "ROLES="+strings.ReplaceAll(n.Roles, " ", ""))
	for _, example := range examples {
		cmd := exec.CommandContext(m.T.Context(), "bash", "-ec", prelude+forNode.Replace(example[1]), program)
		cmd.Dir = m.Dir
		cmd.Env = append(slices.Clone(m.Env), "IAPMESH_PROFILE="+m.Profile)

		out, err := cmd.CombinedOutput()
		m.T.Logf("step %s on %s:\n%s", number, n.Name, out)
		if err != nil {
			m.T.Fatalf("command failed:\n%serror: %v", example[1], err)
		}
	}
}
