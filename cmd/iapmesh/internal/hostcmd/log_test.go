package hostcmd

import (
	"bytes"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/node"
)

// A node logs through the CLI's stderr writer, which redacts provisioning keys in both log formats.
func TestLogRedactsProvisioningKeys(t *testing.T) {
	t.Parallel()
	const id, body = "kzdvvj2umnduyauf",
		"003xQ7xWKNOY14pFaYCAx5XGzSaWZKQFo2yih8X4q8FInNnxLvcjLd9aoDMYFEWx0IEKat8fRAFCZzg8bl7xNGu09n4HP7Vl"

	for _, format := range []string{"text", "json"} {
		var out bytes.Buffer
		_, stderr := cli.SafeOutput(io.Discard, &out)
		newLogger(stderr, node.Log{Format: format}).Warn("join put off", "error",
			"open iapk_"+id+"_"+body+": no such file")

		if got := out.String(); strings.Contains(got, body[:16]) ||
			!strings.Contains(got, id+"_[redacted]: no such file") {
			t.Errorf("%s log = %s, want the key's secret part redacted", format, got)
		}
	}
}

func TestLogExplainsThatMeshFileMustBeApplied(t *testing.T) {
	t.Parallel()
	var out bytes.Buffer
	dir, logger := t.TempDir(), slog.New(slog.NewTextHandler(&out, nil))

	mentionMeshFile(logger, filepath.Join(dir, "node.yaml"))
	if out.Len() > 0 {
		t.Errorf("log without mesh.yaml = %s, want no output", &out)
	}

	if err := os.WriteFile(filepath.Join(dir, "mesh.yaml"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	mentionMeshFile(logger, filepath.Join(dir, "node.yaml"))
	if !strings.Contains(out.String(), "iapmesh apply -f ") {
		t.Errorf("log with mesh.yaml = %s, want a hint to run iapmesh apply -f", &out)
	}
}
