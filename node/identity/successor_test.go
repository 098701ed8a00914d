package identity_test

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/identity"
)

func TestIdentityReplacementResumesAfterCrash(t *testing.T) {
	t.Parallel()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	dir := seal.Directory{Path: t.TempDir()}
	old, err := identity.Open(t.Context(), identity.Config{Directory: dir, Name: "px", Region: "a"})
	check(err)
	check(old.Enroll("n-old", "m", "mesh.test", revision.Revision{}, identity.Contact{}))
	check(errors.Join(os.Mkdir(old.Path("spool"), 0o700), os.Mkdir(old.Path("replica"), 0o700),
		os.WriteFile(old.Path("spool/1.segment"), nil, 0o600), os.WriteFile(old.Path("replica/log"), nil, 0o600)))

	next, err := old.Successor()
	check(err)
	check(identity.Replace(dir.Path, "replica"))
	if again, err := old.Successor(); err != nil || !again.NodeKey().Equal(next.NodeKey()) {
		t.Fatalf("Successor returned a different key (error %v), want the successor that has not joined yet to be kept",
			err)
	}
	check(next.Enroll("n-new", "m", "mesh.test", revision.Revision{}, identity.Contact{}))

	// Simulate a crash at the worst moment: the successor's keys are in place, but node.json is still the old
	// one.
	saved := t.TempDir()
	check(os.CopyFS(saved, os.DirFS(old.Path("successor"))))
	public, err := os.ReadFile(old.Path("node.json"))
	check(err)
	check(identity.Replace(dir.Path, "replica"))
	check(errors.Join(os.CopyFS(old.Path("successor"), os.DirFS(saved)),
		identity.WriteFile(old.Path("node.json"), public)))
	check(identity.Replace(dir.Path, "replica"))

	now, err := identity.Read(t.Context(), dir)
	check(err)
	dirs, err := now.FormerDirs()
	if err != nil || len(dirs) != 1 || now.NodeID != "n-new" || !now.NodeKey().Equal(next.NodeKey()) {
		t.Fatalf("node ID = %s, former directories = %v, error = %v; want n-new with the successor's key, and one former directory",
			now.NodeID, dirs, err)
	}

	former, err := now.ReadOther(dirs[0])
	if err != nil || former.NodeID != "n-old" || !former.NodeKey().Equal(old.NodeKey()) {
		t.Errorf("the former directory does not hold the identity n-old (error %v)", err)
	}

	for path, want := range map[string]bool{filepath.Join(dirs[0], "1.segment"): true, old.Path("replica"): true,
		old.Path("spool/1.segment"): false, old.Path("replica/log"): false, old.Path("successor"): false} {
		if _, err := os.Stat(path); (err == nil) != want {
			t.Errorf("Stat(%s) = %v, want the path to exist: %v", path, err, want)
		}
	}
}
