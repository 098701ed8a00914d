package upstream

import (
	"context"
	"net"
	"time"
)

// handshake finds out whether a connection can be made, and sends nothing. Without TLS, it leaves the
// handshake of TCP unfinished if the system can do that, so that the application sees no connection.
func (d *dialer) handshake(ctx context.Context) error {
	var c net.Conn
	var err error
	if d.tls != nil {
		c, err = d.dialTLS(ctx, nil)
	} else {
		unseen := *d
		if d.network == "tcp" {
			unseen.control = leaveHalfOpen
		}
		c, err = unseen.dial(ctx)
	}
	if err == nil {
		c.Close()
	}
	return err
}

// halfOpenWorks tries on loopback whether a server notices a handshake. Sandboxes with a network stack of
// their own may take the socket options and ignore them.
func halfOpenWorks(ctx context.Context) bool {
	for range 3 { // on a busy machine, the delayed ACK may go out before the reset
		if handshakeIsUnseen(ctx) {
			return true
		}
	}
	return false
}

func handshakeIsUnseen(ctx context.Context) bool {
	const patience = 5 * time.Second
	l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		return false
	}
	defer l.Close()
	d := &dialer{network: "tcp", address: l.Addr().String(), wait: patience}
	if d.handshake(ctx) != nil {
		return false
	}
	second, err := d.dial(ctx)
	if err != nil {
		return false
	}
	defer second.Close()
	_ = l.SetDeadline(time.Now().Add(patience)) // if it is closed, Accept says so
	accepted, err := l.Accept()
	if err != nil {
		return false
	}
	defer accepted.Close()
	return accepted.RemoteAddr().String() == second.LocalAddr().String()
}
