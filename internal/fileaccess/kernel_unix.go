//go:build unix

package fileaccess

import (
	"errors"
	"io/fs"
	"syscall"
)

// kernelAllows reports whether this process has the given permissions on path. It also returns true if the
// file has just been deleted.
func kernelAllows(path string, want fs.FileMode) bool {
	err := syscall.Access(path, uint32(want))
	return err == nil || errors.Is(err, fs.ErrNotExist)
}
