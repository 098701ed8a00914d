//go:build !linux

package drain

import "net"

// takeBacklog saves no connection on this system.
func takeBacklog(*net.TCPListener) []net.Conn { return nil }
