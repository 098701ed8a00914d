package upstream_test

import (
	"bufio"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"io"
	"log/slog"
	"math/big"
	"net"
	"net/http"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/net/http2"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// refusingApp offers HTTP/2, but refuses each request there. Over HTTP/1.1, it responds with a hash of the
// request body.
type refusingApp struct {
	code    http2.ErrCode
	goAway  bool // whether it refuses the connection instead of the stream
	after   int  // how many bytes of the body it reads first
	refused atomic.Int32
}

func (app *refusingApp) start(t *testing.T) upstream.Member {
	w := newWire(tls.VersionTLS13)
	w.server.NextProtos = []string{"h2", "http/1.1"}

	url, _ := w.accept(t, func(raw net.Conn) {
		c := tls.Server(raw, w.server)
		defer c.Close()
		if c.Handshake() == nil && c.ConnectionState().NegotiatedProtocol == "h2" {
			app.refuse(c)
			return
		}

		for in := bufio.NewReader(c); ; {
			r, err := http.ReadRequest(in)
			if err != nil {
				return
			}
			body, _ := io.ReadAll(r.Body)
			response := responseWith(hashOf(string(body)))
			if r.Method == http.MethodHead {
				response = responseWith("")
			}
			_, _ = io.WriteString(c, response)
		}
	})
	return w.member(url)
}

func (app *refusingApp) refuse(c net.Conn) {
	_, _ = io.ReadFull(c, make([]byte, len(http2.ClientPreface)))
	frames := http2.NewFramer(c, c)
	_ = frames.WriteSettings()

	received := map[uint32]int{} // by stream; negative once refused
	for {
		f, err := frames.ReadFrame()
		if err != nil {
			return
		}
		id, size := f.Header().StreamID, f.Header().Length
		if f.Header().Type == http2.FrameData && size > 0 && received[id] >= 0 {
			received[id] += int(size)
			if app.after > 1<<16 { // more than the initial window
				_, _ = frames.WriteWindowUpdate(0, size), frames.WriteWindowUpdate(id, size)
			}
		}
		if id == 0 || received[id] < app.after {
			continue
		}

		received[id] = -1
		app.refused.Add(1)
		if app.goAway {
			_ = frames.WriteGoAway(0, app.code, nil)
		} else {
			_ = frames.WriteRSTStream(id, app.code)
		}
	}
}

func hashOf(body string) string { return fmt.Sprintf("%x", sha256.Sum256([]byte(body))) }

func TestRequestIsRepeatedIfTheApplicationRequiresHTTP1(t *testing.T) {
	t.Parallel()
	const required = http2.ErrCodeHTTP11Required
	var text strings.Builder
	for i := 0; text.Len() < 1<<20; i++ {
		fmt.Fprint(&text, i, " ")
	}

	for name, tc := range map[string]struct {
		app    *refusingApp
		method string
		size   int
		want   [2]bool // whether the first and the second request are served
	}{
		"GET":                  {&refusingApp{code: required}, http.MethodGet, 0, [2]bool{true, true}},
		"DELETE":               {&refusingApp{code: required}, http.MethodDelete, 0, [2]bool{true, true}},
		"POST":                 {&refusingApp{code: required, after: 10}, http.MethodPost, 10, [2]bool{true, true}},
		"upload":               {&refusingApp{code: required, after: 60_000}, http.MethodPut, 1 << 20, [2]bool{true, true}},
		"upload, refused late": {&refusingApp{code: required, after: 500_000}, http.MethodPut, 1 << 20, [2]bool{false, true}},
		"GOAWAY":               {&refusingApp{code: required, goAway: true}, http.MethodGet, 0, [2]bool{true, true}},
		"another error":        {&refusingApp{code: http2.ErrCodeInternal}, http.MethodPost, 10, [2]bool{false, false}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g := newPool(t).Group("", []upstream.Member{tc.app.start(t)})
			body := text.String()[:tc.size]

			for i, want := range tc.want {
				if got, _, err := send(t, g, tc.method, body); (got == hashOf(body)) != want || (err == nil) != want {
					t.Errorf("request %d: response %q, error %v; want it served with its whole body = %t", i, got, err, want)
				}
			}

			if got := tc.app.refused.Load(); tc.want[1] && got != 1 {
				t.Errorf("requests over HTTP/2 = %d, want 1", got)
			}
		})
	}
}

func TestChecksFallBackToHTTP1(t *testing.T) {
	t.Parallel()
	app := &refusingApp{code: http2.ErrCodeHTTP11Required}
	c, pool := app.start(t).Config, newPool(t)

	if status, err := pool.Try(t.Context(), c, "wiki.example.com"); status != http.StatusOK || err != nil {
		t.Errorf("Try = %d, %v; want 200", status, err)
	}

	res, err := pool.Send(c, must.Get(http.NewRequestWithContext(t.Context(), http.MethodPost, "/", strings.NewReader("x"))))
	if got := readOutcome(res, err); got.Body != hashOf("x") {
		t.Errorf("Send = %+v, %v; want the hash of the body", got, err)
	}
}

func TestGRPCKeepsHTTP2AfterAFallback(t *testing.T) {
	t.Parallel()
	app := &refusingApp{code: http2.ErrCodeHTTP11Required}
	g := newPool(t).Group("", []upstream.Member{app.start(t)})
	if _, _, err := send(t, g, http.MethodGet, ""); err != nil {
		t.Fatal(err)
	}

	r := must.Get(http.NewRequestWithContext(t.Context(), http.MethodPost, "/", strings.NewReader("x")))
	r.Header.Set("Content-Type", "application/grpc")
	res, _, err := g.Do(r, g.Pick())

	if got := readOutcome(res, err); !got.Failed || app.refused.Load() != 2 {
		t.Errorf("response = %+v after %d requests over HTTP/2, want a second one", got, app.refused.Load())
	}
}

// renegotiatingServer is a Node.js program, because crypto/tls cannot renegotiate as a server. It asks for a
// client certificate after each request, and responds with the certificate's serial number.
const renegotiatingServer = `
const pem = process.env.PEM
require("tls").CLIENT_RENEG_LIMIT = 100
const server = require("https").createServer({cert: pem, key: pem, maxVersion: "TLSv1.2"}, (req, res) =>
  req.resume().on("end", () => req.socket.renegotiate({requestCert: true, rejectUnauthorized: false}, () =>
    res.end(req.socket.getPeerCertificate().serialNumber))))
server.listen(0, "127.0.0.1", () => console.log(server.address().port))`

func TestClientCertificateIsSentInARenegotiation(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	if _, err := exec.LookPath("node"); err != nil {
		t.Skip("the test needs Node.js")
	}

	w := newWire(tls.VersionTLS12)
	key := must.Get(x509.MarshalPKCS8PrivateKey(w.server.Certificates[0].PrivateKey))
	node := exec.CommandContext(t.Context(), "node", "-e", renegotiatingServer)
	node.Env = append(node.Environ(), "PEM="+w.ca+string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})))
	out := must.Get(node.StdoutPipe())
	if err := node.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = node.Wait() })
	port := strings.TrimSpace(must.Get(bufio.NewReader(out).ReadString('\n')))

	own := certtest.SelfSigned(&x509.Certificate{SerialNumber: big.NewInt(0x42), NotAfter: time.Now().Add(time.Hour)})
	pool := upstream.NewPool(slog.New(slog.DiscardHandler),
		func(string) (*tls.Certificate, error) { return own.TLS(), nil }, nil, newWiki())
	defer pool.Keep()
	m := w.member("https://127.0.0.1:" + port)
	m.ClientCertificate = "client"
	g := pool.Group("", []upstream.Member{m})

	for _, size := range []int{0, 10, 10_000} { // the first two share a connection
		if got, _, err := send(t, g, http.MethodPost, strings.Repeat("x", size)); got != "42" {
			t.Errorf("body of %d bytes: the application saw certificate %q (%v), want 42", size, got, err)
		}
	}
}
