package main

import (
	"regexp"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestRemovalThatMakesPathPublicNeedsAllowPublic(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	const (
		admin = "--- {kind: Route, name: admin, hosts: [kept.localhost], answer: {status: 200}, path: "
		hint  = "on purpose, add --allow-public admin"
	)
	line := newCommandLine(t, nodetest.Start(t, "eu-west"))
	line.expectOutput(0, "create", keptRoute+"allow: [{anyone: true}]\n", "apply", "-f", "-")
	line.expectOutput(0, "create", admin+"/admin}", "apply", "-f", "-")
	history, _ := line.run("history", "route/admin")
	undo := []string{"undo", regexp.MustCompile(`(?m)^\d+\.\d+`).FindString(history), "--reason", "test", "--yes"}

	for _, command := range [][]string{
		{"delete", "route", "admin"},
		{"delete", "route", "admin", "--allow-public", "kept"},
		{"apply", "--delete", "route/admin"},
		{"apply", "-f", "-"},
		{"apply", "-f", "-", "--dry-run"},
		{"diff", "-f", "-", "--requests", "0"},
		undo,
	} {
		line.expectOutput(1, hint, admin+"/staff}", command...)
	}
	line.expectOutput(1, "anyone can send GET /admin without a sign-in", "", "delete", "route", "admin")
	line.expectOutput(0, "path: /admin", "", "get", "route", "admin", "-o", "yaml")

	line.expectOutput(0, "delete  Route/admin", "", append(undo, "--allow-public", "admin")...)
	line.expectOutput(0, "create", "--- {kind: Route, name: b, hosts: [kept.localhost], answer: {status: 200}, path: /b}",
		"apply", "-f", "-")
	line.expectOutput(0, "deleted Route/b", "", "delete", "route", "b", "--allow-public", "route/b")
}
