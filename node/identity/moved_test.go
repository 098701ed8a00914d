package identity_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestOpenSavesTheNewPathOfAMovedDirectory(t *testing.T) {
	t.Parallel()
	before, after := filepath.Join(t.TempDir(), "a"), filepath.Join(t.TempDir(), "b")
	c := identity.Config{Directory: seal.Directory{Path: before}, Name: "n", Region: "eu",
		Roles: []string{"proxy"}}
	key := must.Get(identity.Open(t.Context(), c)).NodeKey()

	must.Do(t, os.Rename(before, after))
	c.Directory.Path = after
	if !must.Get(identity.Open(t.Context(), c)).NodeKey().Equal(key) {
		t.Error("the node key changed after the directory was moved")
	}

	stored := string(must.Get(os.ReadFile(filepath.Join(after, seal.FileName))))
	if !strings.Contains(stored, seal.KeyFileURL(filepath.Join(after, "seal.key"))) {
		t.Errorf("seal.json still has the old path:\n%s", stored)
	}
}
