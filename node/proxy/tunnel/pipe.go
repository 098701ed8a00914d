package tunnel

import (
	"errors"
	"net"
	"time"
)

// Pipe is like net.Pipe, for connecting a gateway to a tunnel. The tunnel's end supports half-close, so it
// can finish writing and still read.
func Pipe() (gateway net.Conn, tunnel Conn) {
	gatewayReads, tunnelWrites := net.Pipe()
	tunnelReads, gatewayWrites := net.Pipe()
	return pipeEnd{gatewayReads, gatewayWrites}, pipeEnd{tunnelReads, tunnelWrites}
}

// pipeEnd reads from Conn, and writes to out.
type pipeEnd struct {
	net.Conn
	out net.Conn
}

func (e pipeEnd) Write(b []byte) (int, error)        { return e.out.Write(b) }
func (e pipeEnd) CloseWrite() error                  { return e.out.Close() }
func (e pipeEnd) Close() error                       { return errors.Join(e.out.Close(), e.Conn.Close()) }
func (e pipeEnd) SetWriteDeadline(t time.Time) error { return e.out.SetWriteDeadline(t) }

func (e pipeEnd) SetDeadline(t time.Time) error {
	return errors.Join(e.SetReadDeadline(t), e.SetWriteDeadline(t))
}

// SetReadDeadline implements net.Conn. It succeeds even if the other end has finished writing.
func (e pipeEnd) SetReadDeadline(t time.Time) error {
	_ = e.Conn.SetReadDeadline(t) // fails only after a close, when Read no longer blocks
	return nil
}
