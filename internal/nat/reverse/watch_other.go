//go:build !linux

package reverse

import (
	"net"
	"time"
)

// watchUnacknowledged leaves it to the system how long it sends data that gets no answer.
func watchUnacknowledged(*net.TCPConn, time.Duration) {}
