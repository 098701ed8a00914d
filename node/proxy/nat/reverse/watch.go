package reverse

import (
	"net"
	"time"
)

// lostAfter is how long an active connection may go without receiving a packet before it is considered dead.
const lostAfter = 16 * time.Second

// unwrapTLS returns the connection underlying a TLS connection, or c itself if there is none.
func unwrapTLS(c net.Conn) net.Conn {
	if secure, ok := c.(interface{ NetConn() net.Conn }); ok {
		return secure.NetConn()
	}
	return c
}

// abort closes a connection immediately, without waiting for TLS to notify the peer.
func abort(c net.Conn) {
	unwrapTLS(c).Close()
	c.Close()
}

// watch arranges for an active connection to close if the network silently drops it. The application protocol
// may be idle for hours, so watch enables TCP keep-alives, which also keep the NAT mapping alive.
func watch(c net.Conn) {
	tcp, ok := unwrapTLS(c).(*net.TCPConn)
	if !ok {
		return
	}
	const probe = lostAfter / 4
	// This fails only if the connection is closed.
	_ = tcp.SetKeepAliveConfig(net.KeepAliveConfig{Enable: true, Idle: probe, Interval: probe, Count: 3})
	watchUnacknowledged(tcp, lostAfter)
}

// Watch arranges for a TCP connection to close if the network silently drops it. It is exported for use on
// entrance tunnels, which carry spare connections.
func Watch(c net.Conn) { watch(c) }

// CloseIfUnacknowledged closes a TCP or TLS connection when it has been waiting for an acknowledgment and has
// received no packet for the given time. Unlike Watch, it sends no extra probes. It only works on Linux.
func CloseIfUnacknowledged(c net.Conn, limit time.Duration) {
	if tcp, ok := unwrapTLS(c).(*net.TCPConn); ok {
		watchUnacknowledged(tcp, limit)
	}
}
