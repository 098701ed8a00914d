package main

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// run redacts keys from all output, so that individual commands do not have to.
func TestRunRedactsKeysInOutput(t *testing.T) {
	t.Parallel()
	config := filepath.Join(t.TempDir(), "node.yaml")
	if err := os.WriteFile(config, []byte("join: {key: iapk_kzdvvj2umnduyauf_003xQ7xWKNOY14pFaYCAx5XG}\n"),
		0o600); err != nil {
		t.Fatal(err)
	}

	var out, errs bytes.Buffer
	if status := run(context.Background(), []string{"check", "--config", config}, strings.NewReader(""),
		&out, &errs); status != 1 {
		t.Errorf("check with a literal key in the configuration: exit status = %d, want 1", status)
	}
	if got := errs.String() + out.String(); strings.Contains(got, "003x") ||
		!strings.Contains(got, "join.key") {
		t.Errorf("output = %s, want it to name join.key without showing the key", got)
	}
}
