//go:build unix

package system

import "golang.org/x/sys/unix"

// DiskSpace returns the bytes available to an unprivileged user, and the total size, of the file system that
// contains dir.
func DiskSpace(dir string) (free, total uint64, err error) {
	var s unix.Statfs_t
	if err := unix.Statfs(dir, &s); err != nil {
		return 0, 0, err
	}
	return s.Bavail * uint64(s.Bsize), s.Blocks * uint64(s.Bsize), nil
}
