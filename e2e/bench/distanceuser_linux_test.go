package bench_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"github.com/coder/websocket"
)

// distanceUser makes requests over its own HTTP/2 connection, and verifies each response.
type distanceUser struct {
	transport      *http.Transport
	origin, cookie string
	block          []byte
	close          func() // closes all connections
}

func (c *distanceClient) user(i int) *distanceUser {
	address := map[string]string{viaDirect: farIP + ":8443", viaNginx: nearIP + ":9443", viaMesh: nearIP + ":443",
		viaNAT: nearIP + ":443", viaFar: farIP + ":443"}[c.path]
	host := "far." + distanceDomain
	if c.path == viaNAT {
		host = "site." + distanceDomain
	}

	open, closeAll := context.WithCancel(context.Background())
	transport := &http.Transport{
		TLSClientConfig: &tls.Config{RootCAs: c.lab.CA.Pool()}, ForceAttemptHTTP2: true, HTTP2: chromeWindows(),
		DialContext: func(ctx context.Context, network, _ string) (net.Conn, error) {
			conn, err := c.lab.network.Host("near").Dial(ctx, network, address)
			if err == nil {
				context.AfterFunc(open, func() { conn.Close() })
			}
			return conn, err
		},
	}
	transport.HTTP2.MaxReadFrameSize = 16 << 10 // the frame size that browsers use

	return &distanceUser{transport: transport, origin: "https://" + host, cookie: c.lab.cookies[host][i],
		block: c.lab.app.block, close: closeAll}
}

func statusError(r *http.Response) error {
	if r.StatusCode == http.StatusOK {
		return nil
	}
	text, _ := io.ReadAll(io.LimitReader(r.Body, 300))
	return fmt.Errorf("%s: %s", r.Status, text)
}

// send makes a GET or, with a body, a POST of unknown length. It copies the response into w.
func (u *distanceUser) send(ctx context.Context, path string, body io.Reader, w io.Writer) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, u.origin+path, nil)
	if err != nil {
		return err
	}
	request.Header.Set("Cookie", u.cookie)
	if body != nil {
		request.Method, request.Body = http.MethodPost, io.NopCloser(body)
	}
	isGRPC := strings.HasPrefix(path, "/grpc/") || strings.HasPrefix(path, "/stalled/")
	if isGRPC {
		request.Header.Set("Content-Type", "application/grpc")
		request.Header.Set("Te", "trailers")
	}

	r, err := u.transport.RoundTrip(request)
	if err != nil {
		return err
	}
	defer r.Body.Close()
	if err := statusError(r); err != nil {
		return err
	}
	if r.ProtoMajor != 2 {
		return fmt.Errorf("the response uses %s, want HTTP/2", r.Proto)
	}

	if _, err := io.Copy(w, r.Body); err != nil {
		return err
	}
	if isGRPC && r.Trailer.Get("Grpc-Status") != "0" {
		return fmt.Errorf("the gRPC call failed: %s%s", r.Header.Get("Grpc-Message"), r.Trailer.Get("Grpc-Message"))
	}
	return nil
}

// get downloads size bytes. It starts at a random position, so that another request's data does not verify.
func (u *distanceUser) get(ctx context.Context, size int64, count *atomic.Int64) error {
	from := rand.Int64N(patternSize)
	p := &pattern{block: u.block, position: from, count: count}

	err := u.send(ctx, fmt.Sprintf("/download?from=%d&size=%d", from, size), nil, p)
	if err == nil && p.position != from+size {
		return fmt.Errorf("received %d bytes, want %d", p.position-from, size)
	}
	return err
}

// post uploads size bytes, which the application verifies and counts.
func (u *distanceUser) post(ctx context.Context, size int64) error {
	return u.exchange(ctx, "/upload", io.LimitReader(&pattern{block: u.block}, size), fmt.Sprint(size))
}

// call makes a unary gRPC call.
func (u *distanceUser) call(ctx context.Context) error {
	const message = "\x00\x00\x00\x00\x02\x08\x01"
	return u.exchange(ctx, "/grpc/Echo", strings.NewReader(message), message)
}

func (u *distanceUser) exchange(ctx context.Context, path string, body io.Reader, want string) error {
	var got strings.Builder
	err := u.send(ctx, path, body, &got)
	if err == nil && got.String() != want {
		return fmt.Errorf("%s returned %q, want %q", path, &got, want)
	}
	return err
}

// open returns how long a WebSocket takes to open, including the user's TCP and TLS handshakes. It then checks
// that the application echoes a message.
func (u *distanceUser) open(ctx context.Context, path string) (time.Duration, error) {
	start := time.Now()
	ws, _, err := websocket.Dial(ctx, u.origin+path, &websocket.DialOptions{
		HTTPClient: &http.Client{Transport: u.transport}, HTTPHeader: http.Header{"Cookie": {u.cookie}}})
	if err != nil {
		return 0, err
	}
	defer ws.CloseNow()
	took := time.Since(start)

	const size = 100
	conn := websocket.NetConn(ctx, ws, websocket.MessageBinary)
	if _, err := conn.Write(u.block[:size]); err != nil {
		return 0, err
	}
	_, err = io.CopyN(&pattern{block: u.block}, conn, size)
	return took, err
}
