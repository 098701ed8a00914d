package main

import (
	"encoding/json"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// issueOwner issues a profile for a new owner, and returns the owner's CLI and ID.
func (c *commandLine) issueOwner(name string) (*commandLine, string) {
	c.t.Helper()
	path := filepath.Join(c.t.TempDir(), name+".json")
	out, status := c.run("issue", "admin", name, "--role", "owner", "--wait", "--profile-out", path)
	if status != 0 {
		c.t.Fatalf("issue admin %s: exit status = %d, want 0", name, status)
	}
	return &commandLine{c.t, c.mesh, path}, regexp.MustCompile(`u-\w+`).FindString(out)
}

// eventuallyStderr repeats a command until it exits with the given status and its standard error matches
// the pattern.
func (c *commandLine) eventuallyStderr(status int, pattern string, args ...string) (stdout string) {
	c.t.Helper()
	c.mesh.Eventually("standard error matches "+pattern, func() bool {
		var out, errs strings.Builder
		got := run(c.t.Context(), append(args, "--profile", c.profile), strings.NewReader(""), &out, &errs)
		stdout = out.String()
		c.t.Logf("exit status %d, stderr: %s", got, &errs)
		return got == status && regexp.MustCompile(pattern).MatchString(errs.String())
	})
	return stdout
}

func TestRevocationsListRemainingProfiles(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	line := newCommandLine(t, mesh)
	bob, bobID := line.issueOwner("bob")
	ci, _ := bob.issueOwner("ci")
	ci.issueOwner("deploy")
	_, eveID := line.issueOwner("eve")

	revoked := line.eventuallyStderr(0, `indirectly:\n  ci .*by bob\n  deploy .*by ci\nThe issuer .*\n$`,
		"revoke", "admin", bobID, "-o", "json")
	line.eventuallyStderr(0, "No valid profile was issued by eve", "revoke", "admin", eveID)
	blocked := line.eventuallyStderr(0, `profiles stay valid \(ci, deploy, root\)\. .*admin NAME\n$`,
		"revoke", "user", "dev/bob", "--block", "--force", "-o", "json")

	if !json.Valid([]byte(revoked)) || !json.Valid([]byte(blocked)) {
		t.Errorf("standard output is not valid JSON, want the notes only on standard error:\n%s\n%s", revoked, blocked)
	}
}

func TestSearchAndRevokeWarnOfIncompleteResultsDuringOutage(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	mesh.AwaitVoters()
	line := newCommandLine(t, mesh)
	bob, bobID := line.issueOwner("bob")
	ci, ciID := bob.issueOwner("ci")
	ci.issueOwner("deploy")
	line.eventually([]string{"name=deploy"}, "query", "audit", "--user", "admin/ci")

	// Without the only aggregator, the revocation succeeds and says what is unknown.
	mesh.In("eu-west").Stop()
	line.eventuallyStderr(0, `(?s)could not search the whole audit log.*bob may have issued .*\n  ci `,
		"revoke", "admin", bobID)
	mesh.In("eu-west").Start()
	mesh.In("eu-west").AwaitReady()

	mesh.In("us-east").Stop()
	mesh.In("ap-south").Stop()
	line.eventuallyStderr(0, "has no leader", "get", "admins")

	csv := line.eventuallyStderr(0, "has no leader", "query", "audit", "admin/ci", "-o", "csv", "--timeout", "2s")
	if !strings.Contains(csv, "admin.issue") || !strings.Contains(csv, "INCOMPLETE") {
		t.Errorf("want the search without a leader to contain admin.issue and INCOMPLETE, got:\n%s", csv)
	}
	line.eventuallyStderr(4, `profiles stay valid \(.*deploy`,
		"revoke", "user", "dev/bob", "--block", "--force", "--timeout", "2s")
	line.eventuallyStderr(4, `deploy .*issued by ci`, "revoke", "admin", ciID, "--timeout", "2s")
	line.eventually([]string{"text=admin/ci"}, "query", "audit", "--kind", "search")
}
