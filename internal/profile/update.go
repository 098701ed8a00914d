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

// Any command may write what it has learned into its profile, while others use the same file.

// lockWithin is how long a command waits for another one that writes the same profile.
const lockWithin = 10 * time.Second

// lock keeps other writers away from the file at path. A file that is not there, or whose file system has no
// locks, is not locked.
func lock(path string) (unlock func(), err error) {
	retry := time.NewTicker(2 * time.Millisecond)
	defer retry.Stop()
	for end := time.Now().Add(lockWithin); time.Now().Before(end); <-retry.C {
		f, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK, 0) // a pipe must not block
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
		_ = release() // the writer before has replaced it
	}
	return nil, fault.New(fault.Conflict, "profile %s: locked by another process", path)
}

// update changes the file that ref names as it is now, because somebody may have renewed it since p was read.
// The file keeps its owner and its mode. If it is of another mesh by now, it stays as it is.
func (p *Profile) update(ref string, change func(stored *Profile, readOnly bool)) error {
	path, err := Path(ref)
	if err != nil {
		return err
	}
	if real, err := filepath.EvalSymlinks(path); err == nil {
		path = real // a link to a profile stays one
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

// replace writes a file with the owner and the mode of the old one: a command under sudo must not take a
// profile away from its user.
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
