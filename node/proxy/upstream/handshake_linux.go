package upstream

import (
	"syscall"

	"golang.org/x/sys/unix"
)

// leaveHalfOpen delays the final ACK of the TCP handshake, and makes Close send a reset instead. HAProxy's
// health checks do the same.
func leaveHalfOpen(_, _ string, c syscall.RawConn) error {
	return c.Control(func(fd uintptr) { // ignore errors; halfOpenWorks detects whether the options work
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_QUICKACK, 0)
		_ = unix.SetsockoptLinger(int(fd), unix.SOL_SOCKET, unix.SO_LINGER, &unix.Linger{Onoff: 1})
	})
}
