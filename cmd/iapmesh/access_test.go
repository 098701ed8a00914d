package main

import (
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestAccessCommandListsRoutesAndUsers(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	cli, eu := newCommandLine(t, mesh), mesh.In("eu-west")
	ana := eu.SignIn("ana@example.com")
	eu.SignIn("bob@example.com")
	eu.EventuallyServes(ana)
	ana.SignOut(eu)

	cli.eventually([]string{"ana@example.com can access 1 of 2 routes", "They signed in with dev at ",
		": dev/engineering.", "echo     yes          everyone who is signed in",
		"billing  no           default deny; billing#0 would allow it in group dev/finance"}, "access", "ana@example.com")
	cli.eventually([]string{"1 of 2 known users can access billing", "bob@example.com  yes "}, "access", "--route",
		"billing")

	// The mesh is less than 30 days old, so it cannot conclude that bob does not use billing.
	cli.eventually([]string{"LAST OPENED", "USED IN 30 DAYS", " ago ", " yes\n"}, "access", "ana@example.com")
	cli.eventually([]string{"not since 2", "not known\n", "less than 30 days"}, "access", "--route", "billing")
	cli.eventually([]string{`"last_opened_at"`, `"used": "ACCESS_USED_YES"`, `"log_since"`}, "access", "--route",
		"echo", "-o", "json")
}
