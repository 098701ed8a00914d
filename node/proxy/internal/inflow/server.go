package inflow

import (
	"context"
	"crypto/tls"
	"net"
	"net/http"

	"golang.org/x/net/http2"

	"github.com/iapmesh/iapmesh/node/proxy/drain"
)

// ServeTLS is like s.ServeTLS, but reads each HTTP/2 connection through a Conn. The server must have a
// Handler, a TLSConfig and the BaseContext, ConnContext and ConnState hooks. The hooks always receive the
// *tls.Conn, and the two context hooks run a second time for an HTTP/2 connection.
//
// s cannot wrap a connection after its handshake. So it hands the connection to a second server, which reads
// the decrypted bytes as unencrypted HTTP/2. Stopping s stops both servers.
func ServeTLS(s *http.Server, l net.Listener) error {
	inner := newInnerServer(s)
	s.RegisterOnShutdown(func() {
		// Only send GOAWAY. The outer server waits for the connections, because it still tracks them.
		expired, cancel := context.WithCancel(context.Background())
		cancel()
		_ = inner.Shutdown(expired)
	})

	if s.TLSNextProto == nil {
		s.TLSNextProto = map[string]func(*http.Server, *tls.Conn, http.Handler){}
	}
	s.TLSNextProto["h2"] = func(_ *http.Server, c *tls.Conn, _ http.Handler) { serveDecrypted(inner, c) }

	return s.ServeTLS(l, "", "")
}

// decryptedConn wraps a TLS connection so that net/http treats it as unencrypted.
type decryptedConn struct {
	*Conn
	secure *tls.Conn
	state  tls.ConnectionState
	closed chan struct{} // closed when the inner server has finished with the connection
}

type tlsStateKey struct{}

// newInnerServer returns a server for decryptedConns that has the outer server's handler, limits and hooks.
func newInnerServer(outer *http.Server) *http.Server {
	s := &http.Server{
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			r.TLS = r.Context().Value(tlsStateKey{}).(*tls.ConnectionState)
			outer.Handler.ServeHTTP(w, r)
		}),
		Protocols:                    new(http.Protocols),
		HTTP2:                        outer.HTTP2,
		ReadHeaderTimeout:            outer.ReadHeaderTimeout,
		ReadTimeout:                  outer.ReadTimeout,
		WriteTimeout:                 outer.WriteTimeout,
		IdleTimeout:                  outer.IdleTimeout,
		MaxHeaderBytes:               outer.MaxHeaderBytes,
		MaxHeaderValueCount:          outer.MaxHeaderValueCount,
		DisableClientPriority:        outer.DisableClientPriority,
		DisableGeneralOptionsHandler: outer.DisableGeneralOptionsHandler,
		ErrorLog:                     outer.ErrorLog,
		BaseContext:                  outer.BaseContext,
	}
	s.Protocols.SetUnencryptedHTTP2(true)

	s.ConnContext = func(ctx context.Context, conn net.Conn) context.Context {
		c := conn.(*decryptedConn)
		return context.WithValue(c.Context(outer.ConnContext(ctx, c.secure)), tlsStateKey{}, &c.state)
	}

	s.ConnState = func(conn net.Conn, state http.ConnState) {
		c := conn.(*decryptedConn)
		switch state {
		case http.StateActive, http.StateIdle: // the outer server reports the other states itself
			outer.ConnState(c.secure, state)
		case http.StateClosed:
			close(c.closed)
		}
	}
	return s
}

// serveDecrypted serves one HTTP/2 connection until it ends.
func serveDecrypted(inner *http.Server, secure *tls.Conn) {
	c := &decryptedConn{
		Conn: NewConn(secure), secure: secure, state: secure.ConnectionState(), closed: make(chan struct{}),
	}
	if !permitsHTTP2(&c.state) {
		reason := "HTTP/2 prohibits the cipher suite " + tls.CipherSuiteName(c.state.CipherSuite)
		_ = http2.NewFramer(secure, nil).WriteGoAway(0, http2.ErrCodeInadequateSecurity, []byte(reason))
		return
	}

	l := drain.NewSingleListener(c)
	_ = inner.Serve(l) // returns once it has accepted the connection or is shutting down
	if l.Accepted() {
		<-c.closed
	}
}

// permitsHTTP2 applies the TLS requirements of RFC 9113 §9.2, which the inner server cannot check.
func permitsHTTP2(state *tls.ConnectionState) bool {
	switch state.CipherSuite {
	case tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, tls.TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
		tls.TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, tls.TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
		tls.TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256, tls.TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256:
		return true
	}
	return state.Version >= tls.VersionTLS13
}
