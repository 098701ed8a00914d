package peer

import (
	"math"
	"net"
	"time"

	"golang.org/x/sys/unix"
)

// minRoundTrip returns the shortest round trip that the kernel has seen on a connection, or 0 if it is
// unknown.
func minRoundTrip(c net.Conn) (shortest time.Duration) {
	tcp, ok := c.(*net.TCPConn)
	if !ok {
		return 0
	}
	raw, err := tcp.SyscallConn()
	if err != nil {
		return 0
	}

	_ = raw.Control(func(fd uintptr) { // fails only if the connection is closed
		info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
		if err == nil && info.Min_rtt != math.MaxUint32 {
			shortest = time.Duration(info.Min_rtt) * time.Microsecond
		}
	})
	return shortest
}
