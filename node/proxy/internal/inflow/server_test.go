package inflow_test

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http2"

	"github.com/iapmesh/iapmesh/node/proxy/internal/inflow"
)

type connKey struct{}

// testServer runs inflow.ServeTLS on a loopback port.
type testServer struct {
	*http.Server
	client *http.Client
	states chan http.ConnState
}

func startServer(t *testing.T, handler http.HandlerFunc) *testServer {
	donor := httptest.NewUnstartedServer(nil) // provides a certificate, and a client that trusts it
	donor.EnableHTTP2 = true
	donor.StartTLS()
	t.Cleanup(donor.Close)

	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}

	s := &testServer{client: donor.Client(), states: make(chan http.ConnState, 100)}
	s.Server = &http.Server{
		Addr: l.Addr().String(), Handler: handler,
		TLSConfig:   &tls.Config{Certificates: donor.TLS.Certificates},
		BaseContext: func(net.Listener) context.Context { return t.Context() },
		ConnContext: func(ctx context.Context, c net.Conn) context.Context { return context.WithValue(ctx, connKey{}, c) },
		ConnState:   func(_ net.Conn, state http.ConnState) { s.states <- state },
	}

	served := make(chan error)
	go func() { served <- inflow.ServeTLS(s.Server, l) }()
	t.Cleanup(func() {
		s.Close()
		if err := <-served; !errors.Is(err, http.ErrServerClosed) {
			t.Errorf("ServeTLS returned %v, want ErrServerClosed", err)
		}
	})
	return s
}

// dial opens a TLS 1.2 connection that negotiates HTTP/2, and sends nothing on it.
func (s *testServer) dial(t *testing.T, cipherSuite uint16) *tls.Conn {
	conn, err := tls.Dial("tcp", s.Addr, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"h2"},
		MaxVersion: tls.VersionTLS12, CipherSuites: []uint16{cipherSuite}})
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() { conn.Close() })
	conn.SetDeadline(time.Now().Add(time.Minute))
	return conn
}

func awaitGoAway(t *testing.T, frames *http2.Framer) http2.ErrCode {
	t.Helper()
	for {
		frame, err := frames.ReadFrame()
		if err != nil {
			t.Fatalf("reading frames until GOAWAY failed: %v", err)
		}
		if goAway, ok := frame.(*http2.GoAwayFrame); ok {
			return goAway.ErrCode
		}
	}
}

func TestServeTLSMetersEachRequest(t *testing.T) {
	t.Parallel()
	s := startServer(t, func(_ http.ResponseWriter, r *http.Request) {
		if _, ok := r.Context().Value(connKey{}).(*tls.Conn); !ok || r.TLS == nil || r.TLS.NegotiatedProtocol != "h2" {
			t.Error("the handler does not see the TLS connection")
		}

		stream, ok := inflow.StreamOf(r)
		if !ok {
			t.Error("StreamOf does not work with this Go release")
			return
		}
		defer stream.Unwatch()

		io.Copy(io.Discard, r.Body)
		stream.Watch(func(received int64) {
			if received != r.ContentLength {
				t.Errorf("counted %d body bytes, want %d", received, r.ContentLength)
			}
		})
	})

	for _, size := range []int{5, 100_000} {
		res, err := s.client.Post("https://"+s.Addr, "", strings.NewReader(strings.Repeat("x", size)))
		if err != nil {
			t.Fatal(err)
		}
		res.Body.Close()
	}
}

func TestShutdownSendsGoAway(t *testing.T) {
	t.Parallel()
	s := startServer(t, http.NotFound)
	conn := s.dial(t, tls.TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256)
	io.WriteString(conn, http2.ClientPreface)
	frames := http2.NewFramer(conn, conn)
	frames.WriteSettings()
	states := []http.ConnState{<-s.states, <-s.states, <-s.states}

	stopped := make(chan error, 1)
	go func() { stopped <- s.Shutdown(t.Context()) }()
	if code := awaitGoAway(t, frames); code != http2.ErrCodeNo {
		t.Errorf("GOAWAY code = %v, want NO_ERROR", code)
	}

	conn.Close()
	if err := <-stopped; err != nil {
		t.Errorf("Shutdown failed: %v", err)
	}

	states = append(states, <-s.states)
	if want := []http.ConnState{http.StateNew, http.StateActive, http.StateIdle, http.StateClosed}; !slices.Equal(states, want) {
		t.Errorf("connection states: %v, want %v", states, want)
	}
}

func TestProhibitedCipherSuiteIsRefused(t *testing.T) {
	t.Parallel()
	conn := startServer(t, http.NotFound).dial(t, tls.TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA)

	if code := awaitGoAway(t, http2.NewFramer(conn, conn)); code != http2.ErrCodeInadequateSecurity {
		t.Errorf("GOAWAY code = %v, want INADEQUATE_SECURITY", code)
	}
}

func TestHTTP1IsRefusedAfterNegotiatingHTTP2(t *testing.T) {
	t.Parallel()
	conn := startServer(t, http.NotFound).dial(t, tls.TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256)
	io.WriteString(conn, "GET / HTTP/1.1\r\nHost: example.com\r\n\r\n")

	if response, err := io.ReadAll(conn); len(response) > 0 || err != nil {
		t.Errorf("response = %q, %v; want the connection closed without a response", response, err)
	}
}
