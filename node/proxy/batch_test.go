package proxy_test

import (
	"crypto/tls"
	"encoding/binary"
	"io"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// batchCountingListener counts the writes on its connections that contain more than one TLS record.
type batchCountingListener struct {
	net.Listener
	batchedWrites atomic.Int64
}

func (l *batchCountingListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	return batchCountingConn{c, l}, err
}

type batchCountingConn struct {
	net.Conn
	l *batchCountingListener
}

func (c batchCountingConn) Write(b []byte) (int, error) {
	const data, header = 23, 5 // RFC 8446 §5.1
	if len(b) > header && b[0] == data && len(b) > header+int(binary.BigEndian.Uint16(b[3:])) {
		c.l.batchedWrites.Add(1)
	}
	return c.Conn.Write(b)
}

func TestHTTP2ResponsesAreBatchedIntoOneWrite(t *testing.T) {
	t.Parallel()
	text := func(n int) string { return strings.Repeat(strconv.Itoa(n)+" ", n) }
	mesh := newTestMesh(t, options{app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		n, _ := strconv.Atoi(r.URL.RawQuery)
		_, _ = io.WriteString(w, text(n))
	})})

	l, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	writes := &batchCountingListener{Listener: l}
	stop := mesh.serveOn(t, writes)
	client := &http.Transport{ForceAttemptHTTP2: true, TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}

	get := func(n int) {
		r := mesh.request(http.MethodGet, "open.example.com", "/?"+strconv.Itoa(n), nil)
		r.URL.Scheme, r.URL.Host = "https", l.Addr().String()
		res, err := client.RoundTrip(r)
		if err != nil {
			t.Error(err)
			return
		}
		defer res.Body.Close()
		if body, err := io.ReadAll(res.Body); err != nil || res.ProtoMajor != 2 || string(body) != text(n) {
			t.Errorf("response %d: got %s with %d bytes (read error %v), want HTTP/2 and the complete body",
				n, res.Proto, len(body), err)
		}
	}

	get(1) // a lone response must be sent without a later one to flush it
	waittest.Eventually(mesh.t, "one write contains two TLS records", func() bool {
		var users sync.WaitGroup
		for i := range 32 {
			users.Go(func() { get(i * i * i) })
		}
		users.Wait()
		return writes.batchedWrites.Load() > 0 || t.Failed()
	})

	client.CloseIdleConnections()
	if err := stop(0); err != nil {
		t.Error(err)
	}
}
