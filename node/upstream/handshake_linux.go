package upstream

import (
	"syscall"

	"golang.org/x/sys/unix"
)

// leaveHalfOpen delays the last ACK of the handshake, and makes Close send a reset in its place. The health
// checks of HAProxy do the same.
func leaveHalfOpen(_, _ string, c syscall.RawConn) error {
	return c.Control(func(fd uintptr) { // halfOpenWorks finds out if the options have no effect
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_QUICKACK, 0)
		_ = unix.SetsockoptLinger(int(fd), unix.SOL_SOCKET, unix.SO_LINGER, &unix.Linger{Onoff: 1})
	})
}
