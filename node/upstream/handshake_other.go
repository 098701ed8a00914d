//go:build !linux

package upstream

import "syscall"

// leaveHalfOpen does nothing: only Linux can hold back the last ACK of a handshake.
func leaveHalfOpen(string, string, syscall.RawConn) error { return nil }
