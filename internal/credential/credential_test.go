package credential_test

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/credential"
)

func TestReadAcceptsGroupReadableFilesOnlyFromSystemd(t *testing.T) {
	systemd, other := t.TempDir(), t.TempDir()
	t.Setenv("CREDENTIALS_DIRECTORY", systemd)
	write := func(dir, name string, mode fs.FileMode) string {
		path := filepath.Join(dir, name)
		if err := errors.Join(os.WriteFile(path, []byte("s3cret\n"), 0o600), os.Chmod(path, mode)); err != nil {
			t.Fatal(err)
		}
		return path
	}
	link := func(to, dir, name string) string {
		if err := os.Symlink(to, filepath.Join(dir, name)); err != nil {
			t.Fatal(err)
		}
		return filepath.Join(dir, name)
	}

	write(systemd, "owned", 0o400)
	write(systemd, "public", 0o444)
	acl, outside := write(systemd, "acl", 0o440), write(other, "group", 0o440)
	link(outside, systemd, "outside")

	for name, tc := range map[string]struct {
		c       credential.Credential
		private bool
	}{
		"systemd 252":            {credential.Credential{Credential: "owned"}, true},
		"systemd 254":            {credential.Credential{Credential: "acl"}, true},
		"by its path":            {credential.Credential{File: acl}, true},
		"by a link":              {credential.Credential{File: link(acl, other, "link")}, true},
		"readable by all":        {credential.Credential{Credential: "public"}, false},
		"in another directory":   {credential.Credential{File: outside}, false},
		"a link to another file": {credential.Credential{Credential: "outside"}, false},
	} {
		got, err := tc.c.Read()
		if tc.private && (err != nil || got != "s3cret") ||
			!tc.private && (err == nil || !strings.Contains(err.Error(), "other users can read it")) {
			t.Errorf("%s: Read = %q, %v; want the secret if the file is private (private = %v), and otherwise an error that other users can read it",
				name, got, err, tc.private)
		}
	}

	t.Setenv("CREDENTIALS_DIRECTORY", "")
	t.Chdir(systemd)
	if _, err := (credential.Credential{File: "acl"}).Read(); err == nil {
		t.Error("Read of a group-readable file without systemd succeeded, want an error")
	}
}
