package main

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestCheckFailsForAnIntactSnapshotThatCannotBeRestored(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	file := filepath.Join(dir, "empty.snapshot")
	opening, _, err := snapshotfile.NewOpeningKey()
	must.Do(t, err)
	must.Do(t, snapshotfile.Create(t.Context(), file, seal.Directory{URLs: []string{"file://snapshot.key"}},
		&snapshotfile.Snapshot{Header: snapshotfile.Header{Mesh: "m-1", TrustDomain: "mesh.test",
			Revision: revision.Revision{Epoch: 1, Index: 1}, OpeningKey: opening}}))

	var out strings.Builder
	args := []string{"check", "--snapshot", file, "--profile", filepath.Join(dir, "none.json")}
	status := run(t.Context(), args, strings.NewReader(""), &out, &out)
	if status != 1 || !strings.Contains(out.String(), "cannot be restored") {
		t.Errorf("exit status = %d, want 1 and \"cannot be restored\"; output:\n%s", status, &out)
	}
}
