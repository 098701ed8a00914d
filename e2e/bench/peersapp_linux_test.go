package bench_test

import (
	"encoding/pem"
	"io"
	"net/http"
	"net/http/httptest"
	"path"
	"strconv"
	"strings"
	"testing"
)

// largeBody is the size of a download or an upload.
const largeBody = 8 << 20

const eventsPath = "/bench/events"

var (
	benchBody  = strings.Repeat("x", largeBody)
	benchEvent = "data: " + benchBody[:20_000] + "\n\n"
)

// application is the upstream to which the peers forward requests. Paths below /bench/tls go to its TLS
// port, and all others to its plain port. Both ports speak only HTTP/1.1.
type application struct {
	plain, tls string // addresses
	ca         string // the TLS port's certificate, in PEM
}

func startApplication(t *testing.T) application {
	t.Helper()
	plain := httptest.NewServer(http.HandlerFunc(benchApplication))
	t.Cleanup(plain.Close)
	secure := httptest.NewTLSServer(http.HandlerFunc(benchApplication))
	t.Cleanup(secure.Close)

	return application{plain: plain.Listener.Addr().String(), tls: secure.Listener.Addr().String(),
		ca: string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: secure.Certificate().Raw}))}
}

// benchApplication answers a path that ends in N with N bytes, and accepts WebSockets. An event stream gets one
// event, and then stays silent.
func benchApplication(w http.ResponseWriter, r *http.Request) {
	if r.URL.Path == eventsPath {
		w.Header().Set("Content-Type", "text/event-stream")
		w.Header().Set("X-Accel-Buffering", "no")
		_, _ = io.WriteString(w, benchEvent)
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
		return
	}

	if r.Header.Get("Upgrade") == "" {
		size := path.Base(r.URL.Path)
		n, err := strconv.Atoi(size)
		if err != nil || n > len(benchBody) {
			http.NotFound(w, r)
			return
		}

		_, _ = io.Copy(io.Discard, r.Body)
		w.Header().Set("Content-Length", size)
		_, _ = io.WriteString(w, benchBody[:n])
		return
	}
	c, _, err := http.NewResponseController(w).Hijack()
	if err != nil {
		return
	}
	defer c.Close()
	_, _ = io.WriteString(c, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"+
		"Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n")
	_, _ = io.Copy(io.Discard, c)
}
