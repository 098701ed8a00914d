package main

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// expectOutput runs a command with the given standard input. The command must exit with status and print
// want on standard output or standard error. If want is empty, it must print no warning.
func (c *commandLine) expectOutput(status int, want, stdin string, args ...string) {
	c.t.Helper()
	var out, errs strings.Builder
	got := run(c.t.Context(), append(args, "--profile", c.profile, "--timeout", patience.String()),
		strings.NewReader(stdin), &out, &errs)
	output := out.String() + errs.String()
	if got != status || !strings.Contains(output, want) || want == "" && strings.Contains(output, "warning:") {
		c.t.Errorf("iapmesh %q: exit status = %d, want %d and %q in the output:\n%s", args, got, status, want, output)
	}
}

func TestCommandsValidateUserNames(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	eu, line := mesh.In("eu-west"), newCommandLine(t, mesh)
	ana := eu.SignIn("ana@example.com")
	id, meant := strings.TrimPrefix(ana.Subject, "dev/"), `"`+ana.Subject+`"`
	line.eventually([]string{"ana@example.com can access"}, "access", "ANA@Example.com")
	line.eventually([]string{"ana@example.com"}, "get", "sessions", "ANA@Example.com")
	line.eventually([]string{"sign_in"}, "query", "audit", "--user", "ANA@Example.com")
	line.eventually([]string{"sign_in"}, "query", "audit", "ANA@Example.com")

	for account, want := range map[string]string{
		ana.Subject + " ": "write " + meant, "“" + ana.Subject + "”": "write " + meant, "dev/*": "not a wildcard",
		"okta/" + id: "did you mean " + meant, "Dev/x": `did you mean "dev/x"`,
		"dev/ana@example.com": "did you mean " + meant, "dev/" + strings.ToUpper(id): "did you mean " + meant,
		"service/ci\u00a0": `write "service/ci"`, "ana@example.com;": `write "ana@example.com"`,
	} {
		line.expectOutput(1, want, "", "revoke", "user", account, "--block")
	}
	line.expectOutput(1, "write "+meant, "", "revoke", "user", ana.Subject+" ", "--address", eu.API())
	if got := mesh.Revocations(); len(got) > 0 {
		t.Fatalf("revocations after misspelled names = %v, want none", got)
	}

	for account, want := range map[string]string{
		"dev/new": "has not signed in", "google/1": `no IdentityProvider "google"`,
		"service/ci": `service "ci" does not exist`,
	} {
		line.expectOutput(0, want, "", "revoke", "user", account, "--block")
	}
	line.expectOutput(0, "blocked user", "", "revoke", "user", "dev/odd ", "--block", "--force")
	line.expectOutput(0, "deleted the revocation", "", "delete", "revocation", "dev/odd ")

	line.expectOutput(1, `write "dev/finance"`, "", "access", "--group", "dev/finance ")
	line.expectOutput(1, "write "+meant, "", "access", ana.Subject+"\u200b")
	line.expectOutput(0, `did you mean "dev/engineering"`, "", "access", "--group", "dev/Engineering")
	line.expectOutput(0, `no IdentityProvider "dve"`, "", "access", "--group", "dve/finance")
	line.expectOutput(0, `"subject": "dev/x@example.com"`, "", "access", "dev/x@example.com",
		"--group", "dev/finance", "-o", "json")
	line.expectOutput(0, "", "", "access", "--group", "dev/engineering")
	line.expectOutput(0, `write "ana@example.com"`, "", "query", "audit", "--user", "ana@example.com;")

	line.expectOutput(0, "blocked user "+ana.Subject, "", "revoke", "user", "ANA@Example.com", "--block")
	line.expectOutput(0, "was already blocked", "", "revoke", "user", ana.Subject, "--block")
}

func TestRevokeFindsUserInAuditLogCaseInsensitively(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	const ana = "ana@example.com"
	mesh := nodetest.StartWithConsole(t, "eu-west")
	browser, console := mesh.Browser(), mesh.In("eu-west").Console("/keys")
	mesh.Eventually("ana has signed in to the console", func() bool {
		page, err := browser.SignIn(t.Context(), console, ana, mesh.Password(ana))
		return err == nil && page.Request.URL.String() == console
	})
	newCommandLine(t, mesh).eventually([]string{"revoked user dev/"}, "revoke", "user", strings.ToUpper(ana))
}
