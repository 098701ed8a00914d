package main

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestKeyCommandsPrintFullNamesAndAdviceDuringOutage(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	line, name := newCommandLine(t, mesh), strings.Repeat("fleet", 10)
	expect := func(want int, command string) (stdout, stderr string) {
		t.Helper()
		var out, errs strings.Builder
		verb, flags, _ := strings.Cut(command, " ")
		args := append([]string{verb, "key", "--profile", line.profile, "--timeout", patience.String()},
			strings.Fields(flags)...)
		if got := run(t.Context(), append(args, name), strings.NewReader(""), &out, &errs); got != want {
			t.Fatalf("key %s: exit status = %d, want %d; stderr: %s", command, got, want, errs.String())
		}
		return out.String(), errs.String()
	}

	expect(0, "issue --grant proxy --key-out "+filepath.Join(t.TempDir(), "old")+" --name")
	expect(0, "rotate --key-out "+filepath.Join(t.TempDir(), "new"))

	mesh.Cut(mesh.AddNode("us-east", "proxy").Name)
	for _, command := range []string{"suspend", "suspend --undo", "revoke --cascade quarantine"} {
		out, _ := expect(1, command+" --wait --wait-timeout 100ms")
		if strings.Count(out, "("+name+")") != 2 || strings.Contains(out, "…") {
			t.Errorf("key %s printed %s, want both keys listed with their full name", command, out)
		}
	}

	mesh.In("eu-west").Stop()
	for _, command := range []string{"suspend", "revoke --cascade quarantine"} {
		_, errs := expect(1, command+" --timeout 100ms")
		if !strings.Contains(errs, "iapmesh revoke key "+name+" --cascade keep") {
			t.Errorf("key %s without a leader printed %s, want a hint to use --cascade keep", command, errs)
		}
	}
}
