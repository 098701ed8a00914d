package profile

import (
	"bytes"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/system"
)

// Any command may update its profile file while other commands are using it, so writers take a file lock.

// lockWithin is how long to wait for the lock on a profile file.
const lockWithin = 10 * time.Second

// lock takes an exclusive lock on the file at path. It succeeds without locking if the file does not exist or
// its file system does not support locks.
func lock(path string) (unlock func(), err error) {
	retry := time.NewTicker(2 * time.Millisecond)
	defer retry.Stop()
	for end := time.Now().Add(lockWithin); time.Now().Before(end); <-retry.C {
		f, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK, 0) // do not block if path is a pipe
		release, err := atomicfile.Lock(f, err)
		if errors.Is(err, syscall.EWOULDBLOCK) {
			continue
		}
		if err != nil {
			return func() {}, nil //nolint:nilerr // the write that follows reports what matters
		}

		locked, errLocked := f.Stat()
		if now, err := os.Stat(path); err != nil || errLocked != nil || os.SameFile(locked, now) {
			return func() { _ = release() }, nil
		}
		_ = release() // the previous writer replaced the file, so retry
	}
	return nil, fault.New(fault.Conflict, "profile %s: locked by another process", path)
}

// update applies change to the profile file identified by ref. It rereads the file, because the profile may
// have been renewed since p was loaded. The file keeps its owner and mode, and is left unchanged if it now
// belongs to another mesh.
func (p *Profile) update(ref string, change func(stored *Profile, readOnly bool)) error {
	path, err := Path(ref)
	if err != nil {
		return err
	}

	if real, err := filepath.EvalSymlinks(path); err == nil {
		path = real // write to the target to preserve the symlink
	}

	unlock, err := lock(path)
	if err != nil {
		return err
	}
	defer unlock()

	info, err := os.Stat(path)
	if err != nil {
		return fault.New(fault.Invalid, "profile: %w", err)
	}
	if !info.Mode().IsRegular() {
		return fault.New(fault.Invalid, "profile %s: it is not a regular file", path)
	}

	stored, err := Load(ref)
	if err != nil || stored.Mesh != p.Mesh {
		return err
	}

	before, err := stored.Encode()
	if err != nil {
		return err
	}

	change(stored, info.Mode().Perm()&0o200 == 0)
	after, err := stored.Encode()
	if err != nil || bytes.Equal(before, after) {
		return err
	}

	if err := replace(path, after, info); err != nil {
		return fault.New(fault.Invalid, "profile: %w", err)
	}
	return nil
}

// replace atomically replaces a file and preserves its owner and mode, so that a command run under sudo does
// not lock the user out of their profile.
func replace(path string, data []byte, old fs.FileInfo) error {
	f, err := atomicfile.Create(path)
	if err != nil {
		return err
	}
	defer f.Discard()

	if _, err := f.Write(data); err != nil {
		return err
	}

	mode := old.Mode().Perm() & 0o700
	if uid, gid, ok := system.Owner(old); ok && uid != os.Geteuid() {
		if err := f.Chown(uid, gid); err != nil {
			return err
		}
		mode = old.Mode().Perm()
	}
	if err := f.Chmod(mode); err != nil {
		return err
	}

	return f.Replace()
}
