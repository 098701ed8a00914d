package main

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/hashicorp/terraform-plugin-go/tfprotov6"
)

func TestShownWarningsAreNotRepeatedWithinCommand(t *testing.T) {
	t.Parallel()
	const warning, failure = tfprotov6.DiagnosticSeverityWarning, tfprotov6.DiagnosticSeverityError
	for _, tc := range []struct {
		name, file, command, scope, detail string
		severity                           tfprotov6.DiagnosticSeverity
		wantKept                           bool
	}{
		{"same warning", "shown", "apply", "prod", "a\n\nb", warning, false},
		{"part of the warning", "shown", "apply", "prod", "b", warning, false},
		{"new paragraph", "shown", "apply", "prod", "a\n\nc", warning, true},
		{"error", "shown", "apply", "prod", "a\n\nb", failure, true},
		{"another mesh", "shown", "apply", "staging", "a\n\nb", warning, true},
		{"next command", "shown", "plan", "prod", "a\n\nb", warning, true},
		{"unidentified command", "shown", "", "prod", "a\n\nb", warning, true},
		{"no data directory", "missing/shown", "apply", "prod", "a\n\nb", warning, true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			file := filepath.Join(t.TempDir(), tc.file)

			planner := &shownWarnings{file: file, command: "apply"}
			if len(planner.filter("prod", []*tfprotov6.Diagnostic{{Severity: warning, Detail: "a\n\nb"}})) != 1 {
				t.Fatal("filter dropped a warning that has not been shown yet, want it kept")
			}

			applier := &shownWarnings{file: file, command: tc.command}
			got := applier.filter(tc.scope, []*tfprotov6.Diagnostic{{Severity: tc.severity, Detail: tc.detail}})
			if kept := len(got) == 1; kept != tc.wantKept {
				t.Errorf("diagnostic kept = %t, want %t", kept, tc.wantKept)
			}
		})
	}
}

func TestProcessStartTimeIsStableAndDiffersBetweenProcesses(t *testing.T) {
	t.Parallel()
	own, first := processStart(os.Getpid()), processStart(1)
	if own == "" || own == first || own != processStart(os.Getpid()) {
		t.Errorf("processStart = %q, want a stable, non-empty value that differs from PID 1's %q", own, first)
	}
}
