package profile_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/profile"
)

func savedProfile(t *testing.T) (p *profile.Profile, path string) {
	t.Helper()
	p = newMesh(t).profile(time.Now(), "a:1")
	p.Revoked = &profile.Revoked{Revision: "1.5", Nodes: []string{"n-1"}}
	path, err := p.Save(filepath.Join(t.TempDir(), "admin.json"))
	if err != nil {
		t.Fatal(err)
	}
	return p, path
}

func reload(t *testing.T, path string, errs ...error) (*profile.Profile, os.FileInfo) {
	t.Helper()
	p, errLoad := profile.Load(path)
	info, errStat := os.Stat(path)
	if err := errors.Join(errors.Join(errs...), errLoad, errStat); err != nil {
		t.Fatal(err)
	}
	return p, info
}

func TestConcurrentUpdatesKeepRenewedCertificate(t *testing.T) {
	t.Parallel()
	p, path := savedProfile(t)
	for round := range 20 {
		renewed := *p
		renewed.Certificate = fmt.Sprint("certificate ", round)

		var group sync.WaitGroup
		var errSave, errNodes, errRevoked error
		group.Go(func() { errNodes = p.KeepControlNodes(path, []string{fmt.Sprint("b:", round)}) })
		group.Go(func() { _, errSave = renewed.Save(path) })
		group.Go(func() { errRevoked = p.KeepRevoked(path, &profile.Revoked{Revision: fmt.Sprint("2.", round)}) })
		group.Wait()

		if got, _ := reload(t, path, errSave, errNodes, errRevoked); got.Certificate != renewed.Certificate {
			t.Fatalf("the saved profile lost the renewed %s to a concurrent update", renewed.Certificate)
		}
	}
}

func TestUpdatesIgnoreProfileOfAnotherMesh(t *testing.T) {
	t.Parallel()
	p, path := savedProfile(t)
	earlier := *p
	earlier.Mesh = "another"

	got, _ := reload(t, path, earlier.KeepControlNodes(path, []string{"b:1"}),
		earlier.KeepRevoked(path, &profile.Revoked{Revision: "9.1"}))
	if !slices.Equal(got.ControlNodes, p.ControlNodes) || got.Epoch() != 1 {
		t.Errorf("saved control nodes = %v, epoch = %d; want the original control nodes and epoch 1",
			got.ControlNodes, got.Epoch())
	}
}

func TestReadOnlyProfileUpdatesRevocationsAndKeepsMode(t *testing.T) {
	t.Parallel()
	p, path := savedProfile(t)
	p.ForgetRevoked() // as after the mesh was recovered from n-1
	got, info := reload(t, path, os.Chmod(path, 0o400), p.KeepRevoked(path, p.Revoked))
	if len(got.Revoked.Nodes) > 0 || info.Mode().Perm() != 0o400 {
		t.Errorf("revoked nodes = %v, file mode = %v; want no nodes and 0400", got.Revoked.Nodes, info.Mode())
	}
}

func TestUpdateAsRootKeepsFileOwner(t *testing.T) {
	t.Parallel()
	const user = 12345
	p, path := savedProfile(t)
	if err := os.Chown(path, user, user); err != nil {
		t.Skipf("changing a file's owner requires root: %v", err)
	}

	got, info := reload(t, path, p.KeepControlNodes(path, []string{"b:1"}))
	if owner := info.Sys().(*syscall.Stat_t).Uid; owner != user || !slices.Contains(got.ControlNodes, "b:1") {
		t.Errorf("file owner = %d, control nodes = %v; want owner 12345 and b:1 included", owner, got.ControlNodes)
	}
}
