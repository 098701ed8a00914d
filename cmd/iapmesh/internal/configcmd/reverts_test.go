package configcmd

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
)

func TestRefuseRevertsPrintsNoteForInheritedRevertUnlessAllowed(t *testing.T) {
	t.Parallel()
	findings := finding.List{{Code: diag.FindingInheritedRevert, Revision: "1.42"}}
	for allowed, want := range map[string]bool{"1.7": true, "1.42": false} {
		var stderr strings.Builder
		check := revertCheck{refuse: true, allowed: []string{allowed}}
		check.noteInherited(&cli.Context{Stderr: &stderr}, findings)
		if strings.Contains(stderr.String(), "does not refuse") != want {
			t.Errorf("--allow-revert %s: stderr = %q, want \"does not refuse\" note = %v", allowed, stderr.String(), want)
		}
	}
}
