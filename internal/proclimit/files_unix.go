//go:build unix

package proclimit

import "syscall"

// Files returns the process's limit on open files and sockets.
func Files() int64 { return rlimit(syscall.RLIMIT_NOFILE) }

func rlimit(resource int) int64 {
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(resource, &limit); err != nil {
		return Unlimited
	}
	return int64(min(limit.Cur, 1<<63-1))
}
