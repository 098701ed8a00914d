package seal_test

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// newDefaultDir seals a directory the way all releases do: with a key file inside it, referenced by
// absolute path.
func newDefaultDir(t *testing.T, keyFile string) *sealedDir {
	t.Helper()
	d := &sealedDir{Directory: seal.Directory{Path: filepath.Join(t.TempDir(), "node")}, t: t}
	path := filepath.Join(d.Path, keyFile)
	must.Do(t, os.MkdirAll(filepath.Dir(path), 0o700))

	s := must.Get(seal.Create(t.Context(), d.Path, []string{seal.KeyFileURL(path)}))
	d.sealed = must.Get(s.Seal([]byte("the log"), []byte("raft/1")))
	return d
}

func (d *sealedDir) move() {
	to := filepath.Join(d.t.TempDir(), "bigger disk")
	must.Do(d.t, os.Rename(d.Path, to))
	d.Path = to
}

func (d *sealedDir) clone() *sealedDir {
	out := *d
	out.Path = d.t.TempDir()
	for _, name := range d.files() {
		must.Do(d.t, os.WriteFile(filepath.Join(out.Path, name), d.read(name), 0o600))
	}
	return &out
}

func TestMovedDirectoryOpensAndRotates(t *testing.T) {
	t.Parallel()
	for _, keyFile := range []string{"seal.key", "keys/my.key"} {
		d := newDefaultDir(t, keyFile)
		for range 2 {
			old, key := d.Path, d.read(keyFile)
			d.move()
			d.mustOpen()
			d.mustOpen(seal.KeyFileURL(filepath.Join(old, keyFile))) // node.yaml still has the old path
			if wraps := must.Get(d.Wraps(t.Context())); len(wraps) != 1 || wraps[0].Err != nil {
				t.Errorf("Wraps after the move = %v, want one wrap without an error", wraps)
			}

			must.Get(d.Rotate(t.Context(), nil))
			d.mustOpen()
			if bytes.Equal(key, d.read(keyFile)) {
				t.Errorf("key file %s is unchanged after a rotation, want a new key", keyFile)
			}
		}
	}
}

func TestRotationLeavesCopiesOfTheDirectoryIntact(t *testing.T) {
	t.Parallel()
	for _, to := range [][]string{nil, {"file://other.key"}} {
		original := newDefaultDir(t, "seal.key")
		first, second := original.clone(), original.clone()

		must.Get(first.Rotate(t.Context(), to))
		first.mustOpen()
		original.mustOpen()

		must.Get(original.Rotate(t.Context(), to))
		first.mustOpen()
		second.mustOpen()
		if diff := cmp.Diff(original.files(), first.files()); diff != "" {
			t.Errorf("files of the rotated copy (-want +got):\n%s", diff)
		}
	}
}

func TestExternalKeyFileIsPreferredToLocalCopyAndCanBeMoved(t *testing.T) {
	t.Parallel()
	before, after := filepath.Join(t.TempDir(), "seal.key"), filepath.Join(t.TempDir(), "moved.key")
	d := newSealedDir(t, seal.KeyFileURL(before))

	stray := filepath.Join(d.Path, "seal.key")
	must.Do(t, os.WriteFile(stray, must.Get(os.ReadFile(before)), 0o600))
	if got := d.mustOpen().KeyProvider(); got != seal.KeyFileURL(before) {
		t.Errorf("the directory was opened by key provider %s, want the external key file", got)
	}

	must.Do(t, os.Remove(stray))
	must.Do(t, os.Rename(before, after))
	d.mustOpen(seal.KeyFileURL(after))
}

func TestRelocateWritesOnlyAfterMove(t *testing.T) {
	t.Parallel()
	d := newDefaultDir(t, "seal.key")
	path := filepath.Join(d.Path, seal.FileName)
	before := must.Get(os.Stat(path))
	must.Do(t, d.Relocate(t.Context()))
	if !os.SameFile(before, must.Get(os.Stat(path))) {
		t.Error("Relocate replaced seal.json although the directory did not move, want it untouched")
	}

	d.move()
	must.Do(t, d.Relocate(t.Context()))
	url := seal.KeyFileURL(filepath.Join(d.Path, "seal.key"))
	if !bytes.Contains(d.read(seal.FileName), []byte(url)) {
		t.Errorf("seal.json does not name %s:\n%s", url, d.read(seal.FileName))
	}
	d.mustOpen()
}
