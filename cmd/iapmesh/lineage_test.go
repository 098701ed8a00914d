package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// commandLine runs iapmesh CLI commands against a mesh, with an administrator's profile.
type commandLine struct {
	t       *testing.T
	mesh    *nodetest.Mesh
	profile string
}

func newCommandLine(t *testing.T, mesh *nodetest.Mesh) *commandLine {
	t.Helper()
	path, err := mesh.Profile().Save(filepath.Join(t.TempDir(), "admin.json"))
	if err != nil {
		t.Fatal(err)
	}
	return &commandLine{t, mesh, path}
}

// run returns the command's standard output and exit status.
func (c *commandLine) run(args ...string) (stdout string, status int) {
	c.t.Helper()
	var out, errs bytes.Buffer
	status = run(context.Background(), append(args, "--profile", c.profile, "--timeout", patience.String()),
		strings.NewReader(""), &out, &errs)
	if status != 0 {
		c.t.Logf("iapmesh %s exited with status %d: %s", strings.Join(args, " "), status, errs.String())
	}
	return out.String(), status
}

// eventually repeats a command until it succeeds and prints all wanted texts. It has to retry, because
// audit records and node reports arrive some time after the action.
func (c *commandLine) eventually(want []string, args ...string) (stdout string) {
	c.t.Helper()
	c.mesh.Eventually(fmt.Sprintf("iapmesh %s prints %q", strings.Join(args, " "), want), func() bool {
		var status int
		stdout, status = c.run(args...)
		return status == 0 && !slices.ContainsFunc(want,
			func(text string) bool { return !strings.Contains(stdout, text) })
	})
	return stdout
}

// lineageOutput is the JSON output of `trace key`.
type lineageOutput struct {
	Lineage, Activity json.RawMessage
	Logs              struct {
		Nodes, Verified int
		Behind          []json.RawMessage
	}
	lineage  iapmeshv1.Lineage
	activity iapmeshv1.SummarizeResponse
}

func (c *commandLine) lineage(key string, args ...string) *lineageOutput {
	c.t.Helper()
	out, status := c.run(append([]string{"trace", "key", key, "-o", "json"}, args...)...)
	var got lineageOutput
	if err := json.Unmarshal([]byte(out), &got); err != nil || status != 0 {
		c.t.Fatalf("trace key: exit status %d, JSON error %v; want status 0 and valid JSON: %.500s", status, err, out)
	}

	if err := protojson.Unmarshal(got.Lineage, &got.lineage); err != nil {
		c.t.Fatal(err)
	}
	if err := protojson.Unmarshal(got.Activity, &got.activity); err != nil {
		c.t.Fatal(err)
	}
	return &got
}

// tree formats the keys, their nodes and the nodes' session counts, as in "fleet: far-1 1, near-1 0".
func (g *lineageOutput) tree() string {
	var lines []string
	for _, k := range g.lineage.Keys {
		var nodes []string
		for _, n := range k.Nodes {
			text := fmt.Sprintf("%s %d", n.Node.Name, n.Sessions.GetAtLeast())
			if n.Sessions.GetAtMost() != n.Sessions.GetAtLeast() {
				text += fmt.Sprintf("-%d", n.Sessions.GetAtMost())
			}
			nodes = append(nodes, text)
		}
		lines = append(lines, k.Key.Name+": "+strings.Join(nodes, ", "))
	}
	return strings.Join(lines, "; ")
}

// counts formats the activity from the audit log, as in "echo allow both 1 …".
func (g *lineageOutput) counts() string {
	var lines []string
	for _, k := range g.activity.Keys {
		text := fmt.Sprintf("%d sign-ins, %s", k.SignIns, strings.Join(k.Subjects, " "))
		for _, d := range k.Decisions {
			text += fmt.Sprintf(", %s %s %s %d", d.Route, d.Decision, d.By, d.Records)
		}
		lines = append(lines, text)
	}
	return strings.Join(lines, "; ")
}

// The lineage must report exactly what a key was used for, and also what cannot be known yet.
func TestLineageReportsNodesSessionsAndActivityOfKey(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	cli := newCommandLine(t, mesh)
	keyFile := filepath.Join(t.TempDir(), "fleet.key")
	if _, status := cli.run("issue", "key", "--name", "fleet", "--grant", "proxy", "--max-uses",
		"5", "--key-out", keyFile); status != 0 {
		t.Fatal("issue key failed to create the key fleet")
	}

	far, home := mesh.AddNodeWithKey(keyFile, "far", "proxy"), mesh.In("eu-west")
	mesh.AddNodeWithKey(keyFile, "near", "proxy")
	ana, bob := far.SignIn("ana@example.com"), home.SignIn("bob@example.com")
	home.Serves(ana, http.StatusOK)
	far.Serves(bob, http.StatusOK)

	wantTree := "fleet: far-1 1-2, near-1 0"
	wantCounts := "1 sign-ins, " + strings.Join(slices.Sorted(slices.Values([]string{ana.Subject, bob.Subject})),
		" ") +
		", echo allow both 1, echo allow minting 1, echo allow serving 1"
	var got *lineageOutput
	mesh.Eventually("the lineage of fleet is "+wantTree+" with "+wantCounts, func() bool {
		got = cli.lineage("fleet")
		return got.tree() == wantTree && got.counts() == wantCounts && got.Logs.Verified == 3
	})
	if got.Logs.Nodes != 3 || len(got.Logs.Behind) != 0 || len(got.lineage.Nodes) != 3 {
		t.Errorf("log coverage = %+v, want 3 nodes with none behind, and 3 nodes in the lineage", got.Logs)
	}
	mesh.Eventually("the lineage shows that bob's session is served in two regions", func() bool {
		return cli.lineage("bootstrap").tree() == "bootstrap: eu-west-1 1-2"
	})

	// The successor key appears in the tree. The effects of a revocation are shown both in a dry run and after
	// the real one.
	if _, status := cli.run("rotate", "key", "fleet", "--grace", "1h", "--key-out",
		filepath.Join(t.TempDir(), "next.key")); status != 0 {
		t.Fatal("rotate key failed to create a successor")
	}

	first := cli.lineage("fleet").lineage.Keys[0].Key.Id
	cli.eventually([]string{
		"key fleet: 2 nodes, 1 to 2 live sessions, 2 users from ", "logs of 3 of 3 nodes verified until ",
		"retiring",
		"node far-1 (far): proxy, active", "route echo: 3 allowed, 0 denied; 1 of them on other keys' nodes",
	}, "trace", "key", first)

	cli.eventually([]string{"nothing changed: would revoke key", "active → revoked",
		"route echo has no proxy left in far", "route echo has no proxy left in near", "live session",
		" of far-1: "},
		"revoke", "key", first, "--cascade", "kill", "--dry-run")

	out, status := cli.run("revoke", "key", "bootstrap", "--cascade", "quarantine", "--dry-run")
	if status != 1 || !strings.Contains(out, "REFUSED: ") || !strings.Contains(out, "active → quarantined") {
		t.Errorf("dry run that quarantines the last control node: exit status = %d, want 1 with REFUSED:\n%s", status, out)
	}
	if out, status = cli.run("revoke", "node", "eu-west-1", "--dry-run"); status != 1 ||
		!strings.Contains(out, "REFUSED: ") {
		t.Errorf("dry run that revokes the last control node: exit status = %d, want 1 with REFUSED:\n%s", status, out)
	}
	if out, status = cli.run("revoke", "node", "near-1", "--dry-run"); status != 0 ||
		!strings.Contains(out, "active → revoked") {
		t.Errorf("dry run that revokes a proxy: exit status = %d, want 0 with \"active → revoked\":\n%s", status, out)
	}

	out, status = cli.run("revoke", "key", first, "--cascade", "kill", "--reason", "leaked")
	for _, want := range []string{"revoked key", "active → revoked", "live session", " of far-1: "} {
		if !strings.Contains(out, want) || status != 0 {
			t.Errorf("revoke key: exit status = %d, want 0 and %q in:\n%s", status, want, out)
		}
	}
	home.EventuallyRefuses(ana)
	mesh.Eventually("the key has no live sessions",
		func() bool { return cli.lineage(first).lineage.Sessions.GetAtMost() == 0 })

	if out, status = cli.run("trace", "key", "none"); status != 1 {
		t.Errorf("trace key of an unknown key: exit status = %d, want 1; output: %s", status, out)
	}
}
