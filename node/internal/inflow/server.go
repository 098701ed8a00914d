//go:build !go1.27 || http2legacy

package inflow

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"net/http"

	"golang.org/x/net/http2"
)

// Configure makes a TLS server use a Conn for each HTTP/2 connection. The server's HTTP2 field must set
// MaxReceiveBufferPerConnection. The Extra comes on top of that, so an enlarged stream that stalls leaves the
// other streams as much room as any stalled stream does.
//
//nolint:staticcheck // ServeConn is deprecated, but net/http has no way to wrap a connection above TLS
func Configure(s *http.Server) error {
	h2 := new(http2.Server)
	if err := http2.ConfigureServer(s, h2); err != nil {
		return fmt.Errorf("configure HTTP/2: %w", err)
	}

	windows := *s.HTTP2
	windows.MaxReceiveBufferPerStream = Window + Extra
	windows.MaxReceiveBufferPerConnection += Extra
	base := &http.Server{HTTP2: &windows, MaxHeaderBytes: s.MaxHeaderBytes, ErrorLog: s.ErrorLog,
		ReadHeaderTimeout: s.ReadHeaderTimeout,
		ConnState: func(c net.Conn, state http.ConnState) {
			if s.ConnState != nil {
				s.ConnState(c.(tlsConn).secure, state)
			}
		}}

	unwrapped := s.TLSNextProto[http2.NextProtoTLS]
	s.TLSNextProto[http2.NextProtoTLS] = func(_ *http.Server, secure *tls.Conn, h http.Handler) {
		// This is how net/http passes the connection's context to package http2.
		parent, ok := h.(interface{ BaseContext() context.Context })
		if !ok {
			unwrapped(s, secure, h)
			return
		}

		c := NewConn(secure)
		c.resizable = true
		c.isHTTP2.Store(true) // the server writes before it reads the preface
		h2.ServeConn(tlsConn{c, secure},
			&http2.ServeConnOpts{Context: c.Context(parent.BaseContext()), Handler: h, BaseConfig: base})
	}
	return nil
}

// tlsConn lets the server check the TLS version and cipher suite, and set Request.TLS.
type tlsConn struct {
	*Conn
	secure *tls.Conn
}

func (c tlsConn) ConnectionState() tls.ConnectionState { return c.secure.ConnectionState() }
