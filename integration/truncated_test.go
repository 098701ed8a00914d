package integration_test

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// A full disk or a power cut can truncate any file. The node must then either start and still refuse the
// revoked user, or fail with an error that names the file. The mesh has one control node, so no other node
// can supply the revocation.
func TestTruncatedFileIsRebuiltOrNamedInError(t *testing.T) {
	tier.LongWithoutRace(t)

	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	control, proxy := mesh.In("eu-west"), mesh.AddNode("px", "proxy")
	ana := control.SignIn("ana@example.com")
	mesh.Revoke(ana)
	proxy.EventuallyRefuses(ana)

	mesh.Cut("px") // so that a signed denial stays on the proxy's disk
	if _, err := proxy.Deny(mesh.SignDenial(keyring.Denial{Kind: keyring.DenySubject,
		Value: "okta/bob"})); err != nil {
		t.Fatal(err)
	}
	proxy.Stop()
	mesh.Heal("px")

	for _, node := range []*nodetest.Region{proxy, control} {
		node.Stop()
		for name, size := range filesOf(t, node.DataDir()) {
			for _, left := range []int64{0, size / 2} {
				putBack := node.CopyDisk()
				if err := os.Truncate(filepath.Join(node.DataDir(), name), left); err != nil {
					t.Fatal(err)
				}
				what := fmt.Sprintf("%s, %s, %d of %d bytes left", node.Name, name, left, size)
				named := name
				if filepath.Ext(name) == ".wal" {
					named = filepath.Dir(name) // raft-wal does not say which of its files is too short
				}

				err := node.TryStart()
				switch {
				case err == nil:
					node.EventuallyRefuses(ana)
					node.Stop()
				case !strings.Contains(err.Error(), named):
					t.Errorf("%s: the start failed with %v, want an error that names the file", what, err)
				default:
					t.Logf("%s: the start failed with an error that names the file: %v", what, err)
				}
				putBack()
			}
		}
		node.Start()
	}
}

// filesOf returns the size of each non-empty file in a data directory. It includes only the first segment
// of each audit log, because the other segments are of the same kind.
func filesOf(t *testing.T, dir string) map[string]int64 {
	t.Helper()
	sizes, segments := map[string]int64{}, map[string]bool{}
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		name, err := filepath.Rel(dir, path)
		if err != nil {
			return err
		}
		if log := strings.Split(name, "/")[0]; filepath.Ext(name) == ".segment" {
			if segments[log] {
				return nil
			}
			segments[log] = true
		}
		info, err := d.Info()
		if err == nil && info.Size() > 0 {
			sizes[name] = info.Size()
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return sizes
}
