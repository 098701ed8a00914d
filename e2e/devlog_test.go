package e2e_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

func TestDevStopsWithoutWarnings(t *testing.T) {
	t.Parallel()
	m := harness.StartMesh(t)
	before := len(m.Out.String())
	m.Stop()

	const stopping = "shutting down gracefully"
	out := m.Out.String()[before:]
	if n := strings.Count(out, stopping); n != len(m.Regions) {
		t.Errorf("%d of %d nodes logged %q, want all of them", n, len(m.Regions), stopping)
	}
	for line := range strings.Lines(out) {
		if strings.Contains(line, "level=WARN") || strings.Contains(line, "level=ERROR") {
			t.Errorf("iapmesh dev logged a warning or error while stopping, want none: %s", line)
		}
	}
}
