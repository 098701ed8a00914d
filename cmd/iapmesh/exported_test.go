package main

import (
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestExportedConfigCanBeEditedAndAppliedRepeatedly(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	line := newCommandLine(t, nodetest.Start(t, "eu-west"))
	line.expectOutput(0, "create", keptRoute+"title: One\n"+oldForbid, "apply", "-f", "-")
	export, _ := line.run("get", "all", "-o", "yaml")
	second, _ := line.run("get", "all", "-o", "yaml")
	titled := func(file, title string) string { return strings.Replace(file, "title: One", "title: "+title, 1) }
	apply := []string{"apply", "-f", "-"}
	allowingNewest := func() []string {
		history, _ := line.run("history", "route/kept")
		return append(apply, "--allow-revert", regexp.MustCompile(`(?m)^\d+\.\d+`).FindString(history))
	}

	line.expectOutput(0, "update", titled(export, "Two"), apply...)
	line.expectOutput(0, "unchanged", titled(export, "Two"), apply...)
	line.expectOutput(0, "+title: Three", titled(export, "Three"), "diff", "-f", "-", "--requests", "0")
	line.expectOutput(0, "update", "# export: once a month\n"+titled(export, "Three"), apply...)

	// A commit removes the policy, and the next one reverts that.
	var others []string
	for document := range strings.SplitSeq(titled(export, "Three"), "---\n") {
		if !strings.Contains(document, "name: guard") {
			others = append(others, document)
		}
	}
	line.expectOutput(0, "Policy/guard", strings.Join(others, "---\n"), "apply", "-f", "-", "--prune", "--yes")
	line.expectOutput(0, "create", titled(export, "Three"), apply...)

	// The same administrator's second export has the same base revisions but lacks these changes, so it
	// conflicts.
	line.expectOutput(1, "somebody changed it since you read it: admin/", titled(second, "Other"), apply...)

	line.expectOutput(0, "update", keptRoute+"title: By hand\n", apply...)
	line.expectOutput(1, "Route/kept: somebody changed it since you read it: admin/", titled(export, "Four"), apply...)

	// An export without an ID is reproducible, but still counts as a different writer than the hand-written
	// file.
	plain, _ := line.run("get", "all", "-o", "yaml", "--no-export-id")
	line.expectOutput(0, plain, "", "get", "all", "-o", "yaml", "--no-export-id")
	line.expectOutput(0, "update", strings.Replace(plain, "By hand", "Five", 1), apply...)
	line.expectOutput(1, "somebody changed it", strings.Replace(plain, "By hand", "Six", 1), apply...)
	for _, command := range [][]string{{"apply"}, {"apply", "--dry-run"}, {"diff", "--requests", "0"}} {
		line.expectOutput(1, "would revert 1 later change", keptRoute+"title: By hand\n",
			append(command, "-f", "-")...)
	}
	line.expectOutput(1, "would revert", keptRoute+"title: By hand\n", "apply", "-f", "-", "--allow-revert", "1.1")
	line.expectOutput(2, "--allow-revert", "", "apply", "-f", "-", "--allow-revert", "all")

	// Once the route is back at its base, the export applies again, but as a revert.
	line.expectOutput(0, "update", keptRoute+"title: By hand\n", allowingNewest()...)
	stale := strings.Replace(plain, "By hand", "Five", 1)
	line.expectOutput(1, "would revert 1 later change", stale, append(apply, "--refuse-reverts")...)
	line.expectOutput(1, "add --allow-revert "+allowingNewest()[4], stale, apply...)
	line.expectOutput(0, "which reverts revision", stale, allowingNewest()...)
}
