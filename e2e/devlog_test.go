package e2e_test

import (
	"bufio"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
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

func TestDevInterruptedDuringStartPrintsNoError(t *testing.T) {
	t.Parallel()
	c := harness.NewCommandLine(t, t.TempDir(), t.TempDir())
	cmd := exec.CommandContext(t.Context(), harness.Binary(t), "dev", "--base-port", fmt.Sprint(harness.ReserveBasePort(t)))
	cmd.Env = c.Env
	log := must.Get(cmd.StderrPipe())
	must.Do(t, cmd.Start())

	// The first node logs a line long before the other two can have joined.
	lines := bufio.NewScanner(log)
	lines.Scan()
	must.Do(t, cmd.Process.Signal(os.Interrupt))

	for lines.Scan() {
		// A busy machine can cause other warnings.
		line := lines.Text()
		if !strings.Contains(line, "level=") || strings.Contains(line, "level=ERROR") || strings.Contains(line, "join refused") {
			t.Errorf("iapmesh dev printed %q, want no error", line)
		}
	}
	if err := cmd.Wait(); err != nil {
		t.Errorf("iapmesh dev exited with %v, want status 0", err)
	}
}
