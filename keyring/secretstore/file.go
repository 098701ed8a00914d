package secretstore

import (
	"context"
	"os"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// file stores the secret as a single line in a file with mode 0600. The file is replaced atomically, so a
// reader sees either the old key or the new key.
type file struct{ path string }

// Put implements Store.
func (f file) Put(_ context.Context, secret keyring.ProvisioningSecret) error {
	line := secret.String() + "\n"
	if info, err := os.Lstat(f.path); err == nil && !info.Mode().IsRegular() {
		return fault.New(fault.Unavailable, "file %s: it is not a regular file", f.path)
	}
	if err := atomicfile.Write(f.path, []byte(line), 0o600); err != nil {
		return fault.New(fault.Unavailable, "file: %w", err)
	}
	got, err := os.ReadFile(f.path)
	if err == nil && string(got) != line {
		err = errReadBack
	}
	if err != nil {
		return fault.New(fault.Unavailable, "file %s: %w", f.path, err)
	}
	return nil
}
