package upstream_test

import (
	"context"
	"crypto/tls"
	"encoding/pem"
	"fmt"
	"io"
	"log"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
)

func writeProtocol(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, r.Proto) }

// caOf returns the certificate of a server in PEM.
func caOf(s *httptest.Server) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: s.Certificate().Raw}))
}

func TestRequestsReachUnixSocketH2CAndTLSUpstreams(t *testing.T) {
	t.Parallel()
	socket := filepath.Join(t.TempDir(), "app.sock")
	l, err := (&net.ListenConfig{}).Listen(t.Context(), "unix", socket)
	if err != nil {
		t.Fatal(err)
	}

	local := httptest.NewUnstartedServer(http.HandlerFunc(writeProtocol))
	local.Listener.Close()
	local.Listener = l
	local.Start()
	defer local.Close()

	h2c := httptest.NewUnstartedServer(http.HandlerFunc(writeProtocol))
	h2c.Config.Protocols = new(http.Protocols)
	h2c.Config.Protocols.SetUnencryptedHTTP2(true)
	h2c.Start()
	defer h2c.Close()

	secure := httptest.NewUnstartedServer(http.HandlerFunc(writeProtocol))
	secure.EnableHTTP2 = true
	secure.TLS = &tls.Config{ClientAuth: tls.RequireAnyClientCert, MaxVersion: tls.VersionTLS12}
	secure.Config.ErrorLog = log.New(io.Discard, "", 0)
	secure.StartTLS()
	defer secure.Close()

	good := upstream.Config{URL: secure.URL, CA: caOf(secure), ClientCertificate: "mine"}
	oldTLS, otherName, noCertificate := good, good, good
	oldTLS.MinTLS, otherName.ServerName, noCertificate.ClientCertificate = "1.3", "other.example.net", ""
	named := good
	named.URL, named.ServerName = strings.Replace(secure.URL, "127.0.0.1", "localhost", 1), "example.com"

	certificates := func(name string) (*tls.Certificate, error) {
		if name != "mine" {
			return nil, fmt.Errorf("there is no secret %s", name)
		}
		return &secure.TLS.Certificates[0], nil
	}

	for name, tc := range map[string]struct {
		upstream.Config
		want, failure string
	}{
		"a socket":             {upstream.Config{URL: "unix:" + socket}, "HTTP/1.1", ""},
		"HTTP/2 without TLS":   {upstream.Config{URL: "h2c" + strings.TrimPrefix(h2c.URL, "http")}, "HTTP/2.0", ""},
		"TLS":                  {good, "HTTP/2.0", ""},
		"TLS, by another name": {named, "HTTP/2.0", ""},
		"TLS that is too old":  {oldTLS, "", "protocol version"},
		"not the server":       {otherName, "", "other.example.net"},
		"no certificate of us": {noCertificate, "", "handshake failure"},
	} {
		t.Run(name, func(t *testing.T) {
			tc.Connect, tc.Answer = patience, patience
			pool := upstream.NewPool(slog.New(slog.DiscardHandler), certificates, nil, newWiki())
			defer pool.Keep()
			got, _, err := send(t, pool.Group("", []upstream.Member{{Config: tc.Config}}), http.MethodGet, "")
			if tc.failure == "" && (err != nil || got != tc.want) ||
				tc.failure != "" && (err == nil || !strings.Contains(err.Error(), tc.failure)) {
				t.Errorf("response = %q, want %q; got error %v, want %q (empty means no error)", got, tc.want, err, tc.failure)
			}
		})
	}
}

// A gRPC client may subscribe to events that arrive hours later, and sets its own deadline.
func TestGRPCCallsAreExemptFromResponseTimeout(t *testing.T) {
	t.Parallel()
	called, event := make(chan struct{}), make(chan struct{})
	s := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Content-Type") != "application/grpc" {
			<-r.Context().Done()
			return
		}
		close(called)
		<-event
		writeProtocol(w, r)
	}))
	s.Config.Protocols = new(http.Protocols)
	s.Config.Protocols.SetUnencryptedHTTP2(true)
	s.Start()
	defer s.Close()

	m := member("h2c"+strings.TrimPrefix(s.URL, "http"), "")
	m.Answer = 50 * time.Millisecond
	g := newPool(t).Group("", []upstream.Member{m})

	answered := make(chan string, 1)
	go func() {
		r := httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/Subscribe", nil)
		r.Header.Set("Content-Type", "application/grpc")
		res, u, err := g.Do(r, g.Pick())
		if err != nil {
			answered <- err.Error()
			return
		}
		defer u.Done()
		defer res.Body.Close()
		got, _ := io.ReadAll(res.Body)
		answered <- string(got)
	}()

	<-called
	if got, _, err := send(t, g, http.MethodGet, ""); err == nil {
		t.Errorf("a plain request returned %q, want it to time out", got)
	}

	close(event)
	if got := <-answered; got != "HTTP/2.0" {
		t.Errorf("gRPC response = %q, want \"HTTP/2.0\"", got)
	}
}

func TestWebSocketUpgradeWorksOverUnixSocket(t *testing.T) {
	t.Parallel()
	socket := filepath.Join(t.TempDir(), "app.sock")
	l, err := (&net.ListenConfig{}).Listen(t.Context(), "unix", socket)
	if err != nil {
		t.Fatal(err)
	}

	s := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		c, _, err := http.NewResponseController(w).Hijack()
		if err != nil {
			return
		}
		defer c.Close()
		_, _ = io.WriteString(c, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\nhello")
	})}
	go s.Serve(l)
	defer s.Close()

	m := member("unix:"+socket, "")
	g := newPool(t).Group("", []upstream.Member{m})
	r, err := http.NewRequestWithContext(context.Background(), http.MethodGet, "http://example.com/", nil)
	if err != nil {
		t.Fatal(err)
	}
	r.Header = http.Header{"Connection": {"Upgrade"}, "Upgrade": {"websocket"}}

	res, u, err := g.Do(r, g.Pick())
	if err != nil {
		t.Fatal(err)
	}
	defer u.Done()
	defer res.Body.Close()

	if got, _ := io.ReadAll(res.Body); string(got) != "hello" || res.StatusCode != http.StatusSwitchingProtocols {
		t.Errorf("status %d, body %q; want 101 and \"hello\"", res.StatusCode, got)
	}
}
