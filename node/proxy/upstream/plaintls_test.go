package upstream_test

import (
	"bufio"
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/big"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/crypto/chacha20poly1305"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// wire describes the transport to a test application: plain TCP, or one version of TLS.
type wire struct {
	server *tls.Config // nil without TLS
	client *tls.Config
	ca     string
}

func newWire(version uint16) wire {
	if version == 0 {
		return wire{}
	}

	s := httptest.NewTLSServer(nil) // only for its certificate
	defer s.Close()
	return wire{server: &tls.Config{Certificates: s.TLS.Certificates, MaxVersion: version}, ca: caOf(s),
		client: s.Client().Transport.(*http.Transport).TLSClientConfig}
}

// overEachWire runs a test without TLS, with TLS 1.2 and with TLS 1.3.
func overEachWire(t *testing.T, test func(*testing.T, wire)) {
	t.Parallel()
	for name, version := range map[string]uint16{"plain": 0, "TLS1.2": tls.VersionTLS12, "TLS1.3": tls.VersionTLS13} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, newWire(version))
		})
	}
}

// accept passes each new connection to handle, before any TLS. It returns the URL and a count of connections.
func (w wire) accept(t *testing.T, handle func(net.Conn)) (url string, connections *atomic.Int32) {
	t.Helper()
	l := must.Get(new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0"))
	t.Cleanup(func() { l.Close() })

	connections = new(atomic.Int32)
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			connections.Add(1)
			go handle(c)
		}
	}()

	if w.server != nil {
		return "https://" + l.Addr().String(), connections
	}
	return "http://" + l.Addr().String(), connections
}

// secure starts the server side of the wire's TLS, if it has any.
func (w wire) secure(c net.Conn) net.Conn {
	if w.server == nil {
		return c
	}
	return tls.Server(c, w.server)
}

// start starts an HTTP/1.1 server, which the caller must close.
func (w wire) start(h http.HandlerFunc) *httptest.Server {
	s := httptest.NewUnstartedServer(h)
	s.TLS = w.server
	if s.TLS != nil {
		s.StartTLS()
	} else {
		s.Start()
	}
	return s
}

func (w wire) member(url string) upstream.Member {
	m := member(url, "")
	m.CA = w.ca
	return m
}

func (w wire) group(t *testing.T, url string) *upstream.Group {
	return newPool(t).Group("", []upstream.Member{w.member(url)})
}

func responseWith(body string) string {
	return fmt.Sprintf("HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s", len(body), body)
}

// holdingConn buffers writes while hold is set, so that a test can decide how TLS records are split.
type holdingConn struct {
	net.Conn
	hold bool
	held []byte
}

func (c *holdingConn) Write(b []byte) (int, error) {
	if !c.hold {
		return c.Conn.Write(b)
	}
	c.held = append(c.held, b...)
	return len(b), nil
}

func (c *holdingConn) send(n int) {
	_, _ = c.Conn.Write(c.held[:n]) // the proxy may have closed the connection
	c.held = c.held[n:]
}

// misbehave echoes each request's body, and often follows the response with an unsolicited one. It signals
// done when it has sent everything that precedes the next request.
func misbehave(w wire, c net.Conn, seed uint64, done chan<- struct{}) {
	defer c.Close()
	raw := &holdingConn{Conn: c}
	conn := w.secure(raw)
	in := bufio.NewReader(conn)

	for {
		r, err := http.ReadRequest(in)
		if err != nil {
			return
		}
		body, _ := io.ReadAll(r.Body)
		raw.send(len(raw.held)) // the rest of an unsolicited response

		var number uint64
		_, _ = fmt.Sscan(string(body), &number)
		chance := rand.New(rand.NewPCG(seed, number))
		// Sizes around the 4 KiB of the proxy's read buffer leave the extra bytes in different layers.
		right := responseWith(string(body) + strings.Repeat(".", []int{0, 4050 + chance.IntN(12), 20_000}[chance.IntN(3)]))
		wrong := responseWith("another user's")

		raw.hold = true
		kind := chance.IntN(5)
		if kind == 0 { // in the same record
			right += wrong
		}
		_, _ = io.WriteString(conn, right)
		length := len(raw.held)

		switch kind {
		case 1: // in another record of the same packet
			_, _ = io.WriteString(conn, wrong)
			raw.send(len(raw.held))
		case 2: // in another packet
			raw.send(length)
			_, _ = io.WriteString(conn, wrong)
			raw.send(len(raw.held))
		case 3: // only the start of another record
			_, _ = io.WriteString(conn, wrong)
			raw.send(length + 1 + chance.IntN(len(raw.held)-length-1))
		default:
			raw.send(length)
		}
		done <- struct{}{}
	}
}

func TestUnsolicitedBytesNeverBecomeAResponse(t *testing.T) {
	overEachWire(t, func(t *testing.T, w wire) {
		const seed, requests = 114, 200
		done := make(chan struct{}, requests)
		url, connections := w.accept(t, func(c net.Conn) { misbehave(w, c, seed, done) })
		g := w.group(t, url)

		for i := range requests {
			want := fmt.Sprint(i, " ")
			r := must.Get(http.NewRequestWithContext(t.Context(), http.MethodPost, url, strings.NewReader(want)))
			if i%2 == 0 {
				r.GetBody = nil // the connection is then also checked before the body is read
			}

			res, u, err := g.Do(r, g.Pick())
			if got := readOutcome(res, err); got.Failed || !strings.HasPrefix(got.Body, want) {
				t.Fatalf("request %d got %.40q, %v; want its own body", i, got.Body, err)
			}
			u.Done()
			<-done
		}

		if n := connections.Load(); n < requests/2 || n > requests*9/10 {
			t.Errorf("%d connections for %d requests, want a new connection after about 80 %% of them", n, requests)
		}
	})
}

// recordWriter writes the records of a TLS 1.3 server by hand, because crypto/tls never starts a key update.
type recordWriter struct {
	to       net.Conn
	suite    uint16
	secret   []byte
	sequence uint64
}

func (w *recordWriter) expand(label string, size int) []byte {
	info := append([]byte{0, byte(size), byte(len("tls13 " + label))}, "tls13 "+label+"\x00"...)
	return must.Get(hkdf.Expand(sha256.New, w.secret, string(info), size))
}

func (w *recordWriter) write(contentType byte, content string) {
	aead := must.Get(cipher.NewGCM(must.Get(aes.NewCipher(w.expand("key", 16)))))
	if w.suite == tls.TLS_CHACHA20_POLY1305_SHA256 {
		aead = must.Get(chacha20poly1305.New(w.expand("key", 32)))
	}

	nonce := w.expand("iv", 12)
	binary.BigEndian.PutUint64(nonce[4:], binary.BigEndian.Uint64(nonce[4:])^w.sequence)
	w.sequence++
	header := binary.BigEndian.AppendUint16([]byte{23, 3, 3}, uint16(len(content)+1+aead.Overhead()))
	_, _ = w.to.Write(aead.Seal(bytes.Clone(header), nonce, append([]byte(content), contentType), header))
}

func TestSessionTicketsAndKeyUpdatesKeepTheConnection(t *testing.T) {
	t.Parallel()
	const (
		handshake, applicationData = 22, 23
		keyUpdate                  = "\x18\x00\x00\x01\x01" // asks the peer to update its key too
		ticket                     = "\x04\x00\x00\x0e" + "\x00\x00\x00\x3c\x00\x00\x00\x00\x00\x00\x01t\x00\x00"
	)
	w, done := newWire(tls.VersionTLS13), make(chan struct{}, 1)

	url, connections := w.accept(t, func(c net.Conn) {
		defer c.Close()
		var keys bytes.Buffer
		config := w.server.Clone()
		config.KeyLogWriter, config.SessionTicketsDisabled = &keys, true
		conn := tls.Server(c, config)
		if conn.Handshake() != nil {
			return
		}

		_, line, _ := strings.Cut(keys.String(), "SERVER_TRAFFIC_SECRET_0 ")
		out := &recordWriter{to: c, suite: conn.ConnectionState().CipherSuite,
			secret: must.Get(hex.DecodeString(strings.Fields(line)[1]))}
		for in := bufio.NewReader(conn); ; done <- struct{}{} {
			r, err := http.ReadRequest(in)
			if err != nil {
				return
			}
			body, _ := io.ReadAll(r.Body)

			out.write(applicationData, responseWith(string(body)))
			out.write(handshake, ticket)
			out.write(handshake, keyUpdate)
			out.secret, out.sequence = out.expand("traffic upd", sha256.Size), 0
		}
	})
	g := w.group(t, url)

	for i := range 3 {
		if got, _, err := send(t, g, http.MethodPost, fmt.Sprint(i)); err != nil || got != fmt.Sprint(i) {
			t.Fatalf("request %d: response %q, error %v; want its own body", i, got, err)
		}
		<-done
		<-time.After(30 * time.Millisecond) // the request's short deadline passes
	}

	if n := connections.Load(); n != 1 {
		t.Errorf("connections = %d, want 1", n)
	}
}

// A write that outlasts the connection's short deadline must not break TLS.
func TestRequestArrivesIntactWhenTLSUpstreamReadsSlowly(t *testing.T) {
	overEachWire(t, func(t *testing.T, w wire) {
		const size = 16 << 20 // more than the sockets buffer
		url, _ := w.accept(t, func(c net.Conn) {
			defer c.Close()
			conn := w.secure(c)
			in := bufio.NewReader(conn)
			_, _ = in.Peek(1)
			<-time.After(100 * time.Millisecond)
			if r, err := http.ReadRequest(in); err == nil {
				_, _ = io.WriteString(conn, responseWith(fmt.Sprint(len(r.Header.Get("X-Large")))))
			}
		})
		g := w.group(t, url)
		r := must.Get(http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil))
		r.Header.Set("X-Large", strings.Repeat("x", size))

		res, _, err := g.Do(r, g.Pick())

		if got := readOutcome(res, err); got.Body != fmt.Sprint(size) {
			t.Errorf("the application received a header of %q bytes, %v; want %d", got.Body, err, size)
		}
	})
}

func TestUpstreamNegotiatingHTTP2IsDialedOnlyOnce(t *testing.T) {
	t.Parallel()
	var connections atomic.Int32
	s := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, "%s %s", r.Proto, must.Get(io.ReadAll(r.Body)))
	}))
	s.Config.ConnState = func(_ net.Conn, state http.ConnState) {
		if state == http.StateNew {
			connections.Add(1)
		}
	}
	s.EnableHTTP2 = true
	s.StartTLS()
	defer s.Close()
	g := wire{ca: caOf(s)}.group(t, s.URL)

	for _, body := range []string{"first", "second"} {
		if got, _, err := send(t, g, http.MethodPost, body); got != "HTTP/2.0 "+body {
			t.Errorf("response = %q, %v; want the body over HTTP/2", got, err)
		}
	}

	if n := connections.Load(); n != 1 {
		t.Errorf("connections = %d, want 1", n)
	}
}

func TestRejectedClientCertificateIsNamedInTheError(t *testing.T) {
	t.Parallel()
	w := newWire(tls.VersionTLS13) // the client learns of the rejection only after its handshake
	w.server.ClientAuth = tls.RequireAnyClientCert
	url, _ := w.accept(t, func(c net.Conn) {
		defer c.Close()
		_, _ = io.Copy(io.Discard, w.secure(c))
	})

	for _, body := range []string{"", "a body"} {
		for range 10 { // the alert races with the request
			_, _, err := send(t, w.group(t, url), http.MethodPost, body)
			if err == nil || !strings.Contains(err.Error(), "certificate required") {
				t.Fatalf("error = %v, want the server's alert", err)
			}
		}
	}
}

func TestRequestWithIdempotencyKeyIsRetriedOverTLS(t *testing.T) {
	t.Parallel()
	w := newWire(tls.VersionTLS13)
	url, _ := w.accept(t, func(c net.Conn) { // it closes each connection on its second request
		conn := w.secure(c)
		defer conn.Close()
		in := bufio.NewReader(conn)
		if _, err := http.ReadRequest(in); err == nil {
			_, _ = io.WriteString(conn, responseWith("done"))
			_, _ = http.ReadRequest(in)
		}
	})
	g := w.group(t, url)

	for i := range 3 {
		r := must.Get(http.NewRequestWithContext(t.Context(), http.MethodDelete, url, nil))
		r.Header.Set("Idempotency-Key", fmt.Sprint(i))
		res, _, err := g.Do(r, g.Pick())
		if got := readOutcome(res, err); got.Body != "done" {
			t.Errorf("request %d: response %+v, error %v; want the body \"done\"", i, got, err)
		}
	}
}

func TestIdleConnectionIsClosedOnTLSCloseNotify(t *testing.T) {
	t.Parallel()
	w := newWire(tls.VersionTLS13)
	shutDown, answered := make(chan struct{}), make(chan error, 1)
	url, _ := w.accept(t, func(c net.Conn) {
		conn := tls.Server(c, w.server)
		defer conn.Close()
		in := bufio.NewReader(conn)
		_, _ = http.ReadRequest(in)
		_, _ = io.WriteString(conn, responseWith("done"))

		<-shutDown
		_ = conn.CloseWrite()
		_ = conn.SetReadDeadline(time.Now().Add(30 * time.Second)) // before the connection is retired for its age
		_, err := in.ReadByte()
		answered <- err
	})

	got, _, err := send(t, w.group(t, url), http.MethodGet, "")
	close(shutDown)
	if got != "done" {
		t.Fatalf("response = %q, error %v; want \"done\"", got, err)
	}

	if err := <-answered; !errors.Is(err, io.EOF) {
		t.Errorf("the application's read returned %v, want EOF", err)
	}
}

func TestNewConnectionsPresentTheCurrentClientCertificate(t *testing.T) {
	t.Parallel()
	w := newWire(tls.VersionTLS13)
	w.server.ClientAuth = tls.RequireAnyClientCert
	s := w.start(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Connection", "close")
		fmt.Fprint(w, r.TLS.PeerCertificates[0].SerialNumber)
	})
	defer s.Close()

	var current atomic.Pointer[tls.Certificate]
	pool := upstream.NewPool(slog.New(slog.DiscardHandler),
		func(string) (*tls.Certificate, error) { return current.Load(), nil }, nil, newWiki())
	defer pool.Keep()
	m := w.member(s.URL)
	m.ClientCertificate = "client"
	g := pool.Group("", []upstream.Member{m})

	for _, serial := range []int64{1, 2} {
		template := &x509.Certificate{SerialNumber: big.NewInt(serial), NotAfter: time.Now().Add(time.Hour)}
		current.Store(certtest.SelfSigned(template).TLS())

		if got, _, err := send(t, g, http.MethodGet, ""); got != fmt.Sprint(serial) {
			t.Errorf("the application saw certificate %q (%v), want %d", got, err, serial)
		}
	}
}
