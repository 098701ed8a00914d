package upstream

import (
	"net"
	"time"

	"golang.org/x/sys/unix"
)

// isUnacknowledged reports whether the peer has ignored several retransmissions or probes in a row, and has
// sent nothing for silentFor. A peer that merely does not read still answers probes, which is why
// TCP_USER_TIMEOUT is unsuitable: it also closes such a connection.
func isUnacknowledged(c *net.TCPConn) (unacknowledged bool) {
	raw, err := c.SyscallConn()
	if err != nil {
		return false
	}

	_ = raw.Control(func(fd uintptr) { // fails if the connection is closed
		info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
		unacknowledged = err == nil && max(info.Retransmits, info.Probes) >= 2 &&
			time.Duration(min(info.Last_ack_recv, info.Last_data_recv))*time.Millisecond >= silentFor
	})
	return unacknowledged
}
