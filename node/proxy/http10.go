package proxy

import (
	"net"
	"net/http"

	"github.com/pires/go-proxyproto"

	"github.com/iapmesh/iapmesh/node/proxy/internal/batch"
)

// serveHTTP10 serves an HTTP/1.0 request, and resets the connection if the response is incomplete. An
// HTTP/1.0 response of unknown length ends when its connection closes, so a client would mistake an orderly
// close for success. nginx uses HTTP/1.0 for upstreams by default, and would cache the truncated response.
func (p *Proxy) serveHTTP10(w http.ResponseWriter, r *http.Request) {
	tcp := underlyingTCP(r.Context().Value(connKey{}).(net.Conn))
	if tcp == nil {
		p.ServeHTTP(w, r)
		return
	}

	// Disable lingering in advance, because net/http closes the connection as soon as a write fails.
	_ = tcp.SetLinger(0)

	aborted := true
	defer func() {
		if aborted {
			_ = tcp.Close() // close before net/http can send a TLS close_notify
		}
	}()
	p.ServeHTTP(w, r)

	aborted = false
	_ = tcp.SetLinger(-1)
}

// underlyingTCP returns the TCP connection below any wrappers, or nil.
func underlyingTCP(c net.Conn) *net.TCPConn {
	switch c := c.(type) {
	case *net.TCPConn:
		return c
	case *batch.Conn:
		return underlyingTCP(c.NetConn())
	case *proxyproto.Conn:
		return underlyingTCP(c.Raw())
	}
	return nil
}
