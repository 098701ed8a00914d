package tunnel

import (
	"errors"
	"net"
	"time"
)

// Pipe is net.Pipe for a gateway behind a tunnel: the tunnel's end can say that it has sent everything, and
// still read.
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

// SetReadDeadline does not fail because the other end has sent everything.
func (e pipeEnd) SetReadDeadline(t time.Time) error {
	_ = e.Conn.SetReadDeadline(t) // Read no longer waits then
	return nil
}
