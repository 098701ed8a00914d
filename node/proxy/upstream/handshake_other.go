//go:build !linux

package upstream

import "syscall"

// leaveHalfOpen does nothing, because only Linux can delay the final ACK of a TCP handshake.
func leaveHalfOpen(string, string, syscall.RawConn) error { return nil }
