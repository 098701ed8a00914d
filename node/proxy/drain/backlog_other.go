//go:build !linux

package drain

import "net"

// takeBacklog returns nil, because saving pending connections is supported only on Linux.
func takeBacklog(*net.TCPListener) []net.Conn { return nil }
