//go:build unix

package system

import "golang.org/x/sys/unix"

// DiskSpace returns the bytes that an ordinary user can still write to the file system of a directory, and
// the size of that file system.
func DiskSpace(dir string) (free, total uint64, err error) {
	var s unix.Statfs_t
	if err := unix.Statfs(dir, &s); err != nil {
		return 0, 0, err
	}
	return s.Bavail * uint64(s.Bsize), s.Blocks * uint64(s.Bsize), nil
}
