//go:build unix

package fileaccess

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/must"
)

// With an ACL or on a network share, a node may be able to use files even though their owner and mode deny
// it.
func TestKernelAccessCheckOverridesFileModes(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	must.Do(t, os.WriteFile(filepath.Join(dir, "node.json"), nil, 0o600))

	user := User{UID: os.Geteuid() + 54321}
	if user.CheckDataDir(dir) == nil {
		t.Fatal("CheckDataDir without the kernel check succeeded, want the file modes to deny access")
	}

	user.kernelAllows = kernelAllows
	must.Do(t, user.CheckDataDir(dir))
}
