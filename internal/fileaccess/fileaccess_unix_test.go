//go:build unix

package fileaccess_test

import (
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fileaccess"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// otherUser returns a user who owns none of the test's files, just as a service's user owns none of root's
// files.
func otherUser() fileaccess.User { return fileaccess.User{UID: os.Geteuid() + 54321} }

// create makes a world-writable directory with one entry in it. A name that ends in / creates a
// subdirectory.
func create(t *testing.T, name string, mode fs.FileMode) (dir, path string) {
	t.Helper()
	dir = t.TempDir()
	path = filepath.Join(dir, name)
	must.Do(t, os.MkdirAll(filepath.Dir(path), 0o700), os.Chmod(dir, 0o777), os.Chmod(filepath.Dir(path), 0o777))

	if strings.HasSuffix(name, "/") {
		must.Do(t, os.Mkdir(path, 0o700))
	} else {
		must.Do(t, os.WriteFile(path, nil, 0o600))
	}
	must.Do(t, os.Chmod(path, mode))
	return dir, path
}

func TestCheckDataDirNamesFilesThatUserCannotAccess(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name    string
		mode    fs.FileMode
		blocked bool
	}{
		{"node.json", 0o600, true},
		{"node.json", 0o644, false},
		{"spool/segment", 0o644, true},
		{"spool/segment", 0o666, false},
		{"raft/", 0o755, true},
		{"lost+found/", 0o700, false},
	} {
		dir, path := create(t, tc.name, tc.mode)
		err := otherUser().CheckDataDir(dir)
		if (err != nil) != tc.blocked || err != nil && !strings.Contains(err.Error(), path) {
			t.Errorf("CheckDataDir with %s in mode %o: got error %v, want an error that names the file = %v",
				tc.name, tc.mode, err, tc.blocked)
		}

		err = fileaccess.User{UID: os.Geteuid()}.CheckDataDir(dir)
		if err != nil {
			t.Errorf("CheckDataDir with %s, as the owner: got error %v, want none", tc.name, err)
		}
	}
}

func TestCheckReadableNamesFileOrDirectoryThatDeniesAccess(t *testing.T) {
	t.Parallel()
	dir, key := create(t, "tls.key", 0o600)
	wantErrorNaming := func(path string) {
		t.Helper()
		err := otherUser().CheckReadable(key)
		if err == nil || !strings.HasSuffix(err.Error(), "mode of "+must.Get(filepath.EvalSymlinks(path))) {
			t.Errorf("CheckReadable: got error %v, want it to name the mode of %s", err, path)
		}
	}

	wantErrorNaming(key)
	must.Do(t, os.Chmod(key, 0o644), os.Chmod(dir, 0o700))
	wantErrorNaming(dir)
	must.Do(t, fileaccess.User{UID: os.Geteuid()}.CheckReadable(key), otherUser().CheckReadable(key+".missing"))
}
