package reverse

import (
	"net"
	"time"
)

// lostAfter is how long a connection in use may get no packet from the other side.
const lostAfter = 16 * time.Second

// below returns the connection under TLS.
func below(c net.Conn) net.Conn {
	if secure, ok := c.(interface{ NetConn() net.Conn }); ok {
		return secure.NetConn()
	}
	return c
}

// abort closes a connection at once: TLS would first try to tell the other side.
func abort(c net.Conn) {
	below(c).Close()
	c.Close()
}

// watch ends a connection in use when the network has dropped it. Its protocol may be silent for hours, so
// TCP has to ask. That also keeps its entry in a NAT.
func watch(c net.Conn) {
	tcp, ok := below(c).(*net.TCPConn)
	if !ok {
		return
	}
	const probe = lostAfter / 4
	// It fails only if the connection is closed.
	_ = tcp.SetKeepAliveConfig(net.KeepAliveConfig{Enable: true, Idle: probe, Interval: probe, Count: 3})
	watchUnacknowledged(tcp, lostAfter)
}

// Watch is watch for the TCP connections of the entrance, which carry those of this package.
func Watch(c net.Conn) { watch(c) }

// CloseIfUnacknowledged closes a TCP or TLS connection when it has been waiting for an acknowledgment and has
// received no packet for the given time. Unlike Watch, it sends no extra probes. It only works on Linux.
func CloseIfUnacknowledged(c net.Conn, limit time.Duration) {
	if tcp, ok := below(c).(*net.TCPConn); ok {
		watchUnacknowledged(tcp, limit)
	}
}
