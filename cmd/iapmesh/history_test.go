package main

import (
	"encoding/json"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func payrollRouteFor(group string) string {
	return "kind: Route\nname: payroll\nhosts: [payroll.localhost]\nanswer: {status: 200}\n" +
		"identity_providers: [dev]\nallow: [{groups: [dev/" + group + "]}]\n"
}

// listedRevisions returns the revisions that "iapmesh history" lists.
func (c *commandLine) listedRevisions(args ...string) (revisions []string) {
	c.t.Helper()
	var list struct{ Changes []struct{ Revision string } }
	out, _ := c.run(append([]string{"history", "-o", "json"}, args...)...)
	must.Do(c.t, json.Unmarshal([]byte(out), &list))

	for _, change := range list.Changes {
		revisions = append(revisions, change.Revision)
	}
	return revisions
}

func TestHistoryListsChangesAndUndoRevertsThem(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	line := newCommandLine(t, mesh)
	created := cli.RevisionText(mesh.Apply(payrollRouteFor("finance")).Revision)
	line.expectOutput(0, "update", payrollRouteFor("interns"), "apply", "-f", "-", "--reason", "ticket\x1b[2J\n7")
	updated := line.listedRevisions()[0]

	got := strings.Join(line.listedRevisions("route/payroll", "--limit", "0"), " ")
	if got != updated+" "+created {
		t.Errorf("revisions of the route = %s, want %s and %s", got, updated, created)
	}
	line.eventually([]string{`"` + updated + `"`}, "query", "audit", "--kind", "admin", "-o", "json")
	for _, command := range []string{"history", "history " + updated} {
		out, _ := line.run(strings.Fields(command)...)
		if !strings.Contains(out, "ticket") || strings.Contains(out, "\x1b") || strings.Contains(out, "\n7") {
			t.Errorf("%s printed %q, want the reason without control characters", command, out)
		}
	}

	viewer := &commandLine{t, mesh, filepath.Join(t.TempDir(), "viewer.json")}
	line.expectOutput(0, "vic", "", "issue", "admin", "vic", "--role", "viewer", "--profile-out", viewer.profile)

	for _, step := range []struct {
		who     *commandLine
		command string
		status  int
		want    string
	}{
		{viewer, "history", 0, "update Route/payroll"},
		{viewer, "history --limit 1", 0, "use --before " + updated},
		{viewer, "history routes --limit 1 --before " + updated, 0, "create Route/payroll"},
		{viewer, "history route/unknown", 0, "no changes found"},
		{viewer, "history " + updated, 0, "--- before: Route/payroll"},
		{viewer, "history -o json " + updated, 0, `"dev/finance"`},
		{viewer, "history 9.9", 1, "no resource was changed at revision 9.9"},
		{viewer, "history 48", 2, "EPOCH.INDEX"},
		{viewer, "history payroll", 2, "payroll"},
		{viewer, "history 1.1 --limit 1", 2, "cannot be combined"},
		{viewer, "undo --dry-run " + updated, 0, "Who gains access to payroll"},
		{viewer, "undo --reason typo --yes " + updated, 1, "owner"},

		{line, "undo --yes " + updated, 2, "--reason is required"},
		{line, "undo --reason typo " + updated, 1, "Who loses access to payroll"},
		{line, "undo --reason typo " + updated, 1, "rerun the command with --yes"},
		{line, "undo --reason typo --yes " + created, 1, "changed again in revision " + updated},
		{line, "undo --dry-run --yes " + updated, 0, "nothing was applied"},
		{line, "get route payroll -o yaml", 0, "dev/interns"},

		{line, "undo --reason typo --yes --wait " + updated, 0, "in force on 1 node"},
		{line, "get route payroll -o yaml", 0, "dev/finance"},
		{line, "history", 0, "undo " + updated + ": typo"},
		{line, "undo --reason typo --yes " + updated, 1, "already undone"},
		{line, "undo --reason unused --yes -o json " + created, 0, `"action": "delete"`},
	} {
		step.who.expectOutput(step.status, step.want, "", strings.Fields(step.command)...)
	}
}

func TestUndoRevertsChangeMadeUnderPreviousLeader(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	line := newCommandLine(t, mesh)
	mesh.Apply(payrollRouteFor("finance"))
	mesh.Apply(payrollRouteFor("interns"))
	before := line.eventually([]string{"update Route/payroll"}, "history")
	updated := line.listedRevisions()[0]

	mesh.Leader().Stop()
	line.eventually([]string{before}, "history")

	// Another election can keep the command from learning that its undo was committed, so the test checks only
	// the result.
	mesh.Eventually("the change is undone", func() bool {
		line.run("undo", updated, "--reason", "typo", "--yes")
		route, _ := line.run("get", "route", "payroll", "-o", "yaml")
		return strings.Contains(route, "dev/finance")
	})
	line.eventually([]string{"undo " + updated + ": typo"}, "history")
}
