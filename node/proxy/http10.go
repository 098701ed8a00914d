package proxy

import (
	"net"
	"net/http"
)

// serveHTTP10 resets the connection unless the response is complete. An HTTP/1.0 response of unknown length
// ends when its connection closes, so a client would mistake an orderly close for success. nginx uses
// HTTP/1.0 for upstreams by default, and would cache the truncated response.
func (p *Proxy) serveHTTP10(w http.ResponseWriter, r *http.Request) {
	tcp := underlyingTCP(r.Context().Value(connKey{}).(net.Conn))
	if tcp == nil {
		p.ServeHTTP(w, r)
		return
	}

	// Set in advance, because net/http closes the connection as soon as a write fails.
	_ = tcp.SetLinger(0)

	aborted := true
	defer func() {
		if aborted {
			_ = tcp.Close() // before net/http sends a TLS close_notify
		}
	}()
	p.ServeHTTP(w, r)

	aborted = false
	_ = tcp.SetLinger(-1)
}

// underlyingTCP returns the TCP connection below any wrappers, or nil.
func underlyingTCP(c net.Conn) *net.TCPConn {
	if wrapper, ok := c.(interface{ NetConn() net.Conn }); ok {
		return underlyingTCP(wrapper.NetConn())
	}

	tcp, _ := c.(*net.TCPConn)
	return tcp
}
