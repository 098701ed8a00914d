//go:build unix

package system

import (
	"io/fs"
	"os"
	"os/exec"
	"syscall"

	"golang.org/x/sys/unix"
)

// OwnProcessGroup keeps the signals of the terminal, such as Ctrl-C, from a command.
func OwnProcessGroup(cmd *exec.Cmd) { cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} }

func killGroup(p *os.Process) error { return syscall.Kill(-p.Pid, syscall.SIGKILL) }

// Writable returns nil if this user can make files in a directory.
func Writable(dir string) error { return unix.Access(dir, unix.W_OK|unix.X_OK) }

// Owner returns the user and the group of a file, if the system has numbers for them.
func Owner(info fs.FileInfo) (uid, gid int, ok bool) {
	stat, ok := info.Sys().(*syscall.Stat_t)
	if !ok {
		return 0, 0, false
	}
	return int(stat.Uid), int(stat.Gid), true
}

// Shared reports whether other users have access to the file at path, which info describes.
func Shared(_ string, info fs.FileInfo) bool { return info.Mode().Perm()&0o077 != 0 }

// Unshare is the command after which only its owner has access to a file.
func Unshare(path string) string { return "chmod 600 " + path }

// Lock locks a file or a directory against other processes. It does not wait.
func Lock(f *os.File, shared bool) error {
	if shared {
		return unix.Flock(int(f.Fd()), unix.LOCK_SH|unix.LOCK_NB)
	}
	return unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
}

// Unlock ends Lock.
func Unlock(f *os.File) error { return unix.Flock(int(f.Fd()), unix.LOCK_UN) }

// SyncDir makes the names in a directory durable.
func SyncDir(dir *os.File) error { return dir.Sync() }

// NothingToRead reports whether a socket is open, and has received nothing that was not read.
func NothingToRead(fd uintptr) bool {
	var b [1]byte
	_, _, err := syscall.Recvfrom(int(fd), b[:], syscall.MSG_PEEK|syscall.MSG_DONTWAIT)
	return err == syscall.EAGAIN
}
