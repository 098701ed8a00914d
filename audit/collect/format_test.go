package collect_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fileformat"
)

func TestStoreWithNewerFormatIsRejectedAndUnchanged(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if err := open(t, dir).Close(); err != nil {
		t.Fatal(err)
	}
	if got, err := os.ReadFile(filepath.Join(dir, ".format")); string(got) != "{\"version\":1}\n" {
		t.Errorf("format file of a new store = %s, error %v; want version 1", got, err)
	}

	dir = t.TempDir()
	const newer = `{"version":3}`
	if err := os.WriteFile(filepath.Join(dir, ".format"), []byte(newer), 0o600); err != nil {
		t.Fatal(err)
	}

	_, err := collect.Open(collect.Config{Dir: dir, Mesh: "m", Node: "agg", Signer: audit.SignWith(key("agg")),
		NodeKey: public, Peer: func(context.Context) (string, error) { return "n1", nil }})
	if !errors.Is(err, fileformat.ErrNewer) {
		t.Errorf("Open: got error %v, want ErrNewer", err)
	}

	var errRead error
	for _, err := range collect.ReadStore(t.Context(), dir, collect.Filter{}) {
		errRead = err
	}
	if !errors.Is(errRead, fileformat.ErrNewer) {
		t.Errorf("ReadStore: got error %v, want ErrNewer", errRead)
	}

	all, err := os.ReadDir(dir)
	if got, _ := os.ReadFile(filepath.Join(dir, ".format")); err != nil || len(all) != 1 || string(got) != newer {
		t.Errorf("directory contains %v with format %s, error %v; want only the unchanged format file", all, got, err)
	}
}
