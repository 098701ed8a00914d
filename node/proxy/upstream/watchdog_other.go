//go:build !linux

package upstream

import "net"

// isUnacknowledged returns false, because only Linux reports unanswered probes.
func isUnacknowledged(*net.TCPConn) bool { return false }
