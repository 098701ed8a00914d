//go:build !linux

package reverse

import (
	"net"
	"time"
)

// watchUnacknowledged does nothing on this platform, so the system's retransmission timeout applies.
func watchUnacknowledged(*net.TCPConn, time.Duration) {}
