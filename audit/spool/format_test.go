package spool_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/internal/fileformat"
)

func TestSpoolWithNewerFormatIsRejectedAndUnchanged(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	_, stop := startSpool(t, config(dir))
	stop()
	if got, err := os.ReadFile(filepath.Join(dir, "owner")); !strings.Contains(string(got), `"version":1,`) {
		t.Errorf("owner file of a new spool = %s, error %v; want version 1", got, err)
	}

	dir = t.TempDir()
	files := map[string]string{"owner": `{"version":2,"Node":{}}`, "0000000000000001.segment": "other frames"}
	for name, content := range files {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}

	if _, err := spool.Open(config(dir)); !errors.Is(err, fileformat.ErrNewer) {
		t.Errorf("Open: got error %v, want ErrNewer", err)
	}
	for name, want := range files {
		if got, err := os.ReadFile(filepath.Join(dir, name)); err != nil || string(got) != want {
			t.Errorf("file %s contains %.80q, error %v; want it unchanged", name, got, err)
		}
	}
	if all, err := os.ReadDir(dir); err != nil || len(all) != len(files) {
		t.Errorf("directory contains %v, error %v; want only the original files", all, err)
	}
}
