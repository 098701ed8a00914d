package identity

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring/seal"
)

// A proxy that has left the mesh under its provisioning key's leave_after rule rejoins with a new identity,
// using the same data directory and seal:
//
//	successor/             the new identity, from before it joins until Replace
//	spool/former/<id>/     a former identity and its audit log, until an aggregator has the log
//
// Former identities are stored under the spool, because the spool may be on a separate disk.
const (
	successorDir = "successor"
	formerDir    = "former"
)

// Successor reads or creates the identity with which this node rejoins the mesh. The successor has no effect
// until it has enrolled.
func (id *Identity) Successor() (*Identity, error) {
	dir := id.Path(successorDir)
	next, err := id.ReadOther(dir)
	if !fault.Is(err, fault.NotFound) {
		return next, err
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fault.New(fault.Internal, "identity: %w", err)
	}
	return generate(dir, id.Sealer, id.Public)
}

// DropSuccessor deletes the successor identity, so that the next successor gets new keys.
func (id *Identity) DropSuccessor() error { return os.RemoveAll(id.Path(successorDir)) }

// Replace makes an enrolled successor the identity of a data directory. It does nothing if there is no
// enrolled successor. It moves the audit log aside together with the identity that signs it, and deletes the
// files and directory contents named in stale, which only the former identity could use. After a crash, the
// next call completes the replacement.
func Replace(dataDir string, stale ...string) error {
	successor := filepath.Join(dataDir, successorDir)
	next, err := ReadPublic(successor)
	if fault.Is(err, fault.NotFound) || err == nil && next.NodeID == "" {
		return nil
	}
	if err != nil {
		return err
	}

	old, err := ReadPublic(dataDir)
	if err != nil {
		return err
	}

	if old.NodeID != next.NodeID {
		err = setAside(dataDir, old.NodeID)
		for _, name := range stale {
			err = errors.Join(err, clearPath(filepath.Join(dataDir, name)))
		}
		if err == nil {
			err = copyIdentity(successor, dataDir)
		}
	}

	if err == nil {
		err = errors.Join(os.Remove(filepath.Join(successor, identityFile)), atomicfile.SyncDir(successor),
			os.RemoveAll(successor))
	}
	if err != nil {
		return fault.New(fault.Internal, "replace node %s with %s in %s: %w", old.NodeID, next.NodeID, dataDir, err)
	}
	return nil
}

// setAside moves the spool's files to the directory of a former identity.
func setAside(dataDir, nodeID string) error {
	spool := filepath.Join(dataDir, SpoolDir)
	dir := filepath.Join(spool, formerDir, nodeID)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}

	// Copy the identity only once, because after a crash the data directory may already hold the successor's
	// keys.
	if _, err := os.Stat(filepath.Join(dir, identityFile)); errors.Is(err, fs.ErrNotExist) {
		if err := copyIdentity(dataDir, dir); err != nil {
			return err
		}
	} else if err != nil {
		return err
	}

	entries, err := os.ReadDir(spool)
	if err != nil {
		return err
	}
	for _, e := range entries {
		if e.IsDir() {
			continue
		}
		if err := os.Rename(filepath.Join(spool, e.Name()), filepath.Join(dir, e.Name())); err != nil {
			return err
		}
	}
	return errors.Join(atomicfile.SyncDir(dir), atomicfile.SyncDir(filepath.Dir(dir)), atomicfile.SyncDir(spool))
}

// copyIdentity copies the keys first, so that the presence of node.json shows that the copy is complete.
func copyIdentity(from, to string) error {
	for _, name := range []string{keysFile, identityFile} {
		data, err := os.ReadFile(filepath.Join(from, name))
		if err != nil {
			return err
		}
		if err := WriteFile(filepath.Join(to, name), data); err != nil {
			return err
		}
	}
	return nil
}

// clearPath deletes a file or the contents of a directory. It keeps the directory, which may be a mount
// point.
func clearPath(path string) error {
	info, err := os.Stat(path)
	if err != nil || !info.IsDir() {
		return os.RemoveAll(path)
	}
	entries, err := os.ReadDir(path)
	for _, e := range entries {
		err = errors.Join(err, os.RemoveAll(filepath.Join(path, e.Name())))
	}
	return errors.Join(err, atomicfile.SyncDir(path))
}

// FormerDirs lists the directories that Replace has set aside. Each holds a spool and an identity.
func (id *Identity) FormerDirs() ([]string, error) {
	parent := filepath.Join(id.dir, SpoolDir, formerDir)
	entries, err := os.ReadDir(parent)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("list earlier audit logs: %w", err)
	}
	var dirs []string
	for _, e := range entries {
		dirs = append(dirs, filepath.Join(parent, e.Name()))
	}
	return dirs, nil
}

// ReadOther reads the identity in another directory, using this identity's seal. It returns NotFound if there
// is none.
func (id *Identity) ReadOther(dir string) (*Identity, error) {
	return read(dir, func() (*seal.Sealer, error) { return id.Sealer, nil })
}
