//go:build !linux

package peer

import (
	"net"
	"time"
)

// minRoundTrip returns 0, because only Linux reports a connection's shortest round trip.
func minRoundTrip(net.Conn) time.Duration { return 0 }
