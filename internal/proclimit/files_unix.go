//go:build unix

package proclimit

import "syscall"

// Files returns how many files and sockets the process may have open.
func Files() int64 { return rlimit(syscall.RLIMIT_NOFILE) }

func rlimit(resource int) int64 {
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(resource, &limit); err != nil {
		return Unlimited
	}
	return int64(min(limit.Cur, 1<<63-1))
}
