package proxy_test

import (
	"bytes"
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
	"golang.org/x/net/http2/hpack"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/proxy/internal/inflow"
	"github.com/iapmesh/iapmesh/node/proxy/internal/shed"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// uploadMesh is a mesh whose front proxy has a real listener and a small memory budget. The routes "near"
// and "far" reach the same application, through one and two proxies respectively.
type uploadMesh struct {
	*farMesh
	front   *proxy.Proxy
	address string
	client  *http.Transport
}

func newUploadMesh(t *testing.T, memory int64, frameSize int, handler http.HandlerFunc) *uploadMesh {
	// With HTTP/2, the application's flow-control window limits how much data it accepts. With HTTP/1.1, the
	// kernel's buffers would set that limit.
	app := httptest.NewUnstartedServer(handler)
	app.Config.Protocols = new(http.Protocols)
	app.Config.Protocols.SetUnencryptedHTTP2(true)
	app.Config.HTTP2 = &http.HTTP2Config{MaxReadFrameSize: frameSize, MaxReceiveBufferPerStream: 64 << 10,
		MaxReceiveBufferPerConnection: 4<<20 - 1}
	app.Config.MaxHeaderValueCount = 1 << 20
	app.Start()
	t.Cleanup(app.Close)

	url := "h2c://" + app.Listener.Addr().String()
	mesh := &uploadMesh{
		farMesh: newFarMesh(t, options{routes: publicRoute("near", url, "health: passive") +
			publicRoute("far", url+", region: us-east", "health: passive") + publicRoute("other", "http://APP", "")}, "us"),
		client: &http.Transport{ForceAttemptHTTP2: true, TLSClientConfig: &tls.Config{InsecureSkipVerify: true}},
	}

	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	cfg := mesh.cfg
	cfg.DialNode = mesh.dial
	cfg.Certificates, err = proxy.LoadCertificates([]proxy.CertificateFiles{writePair(t, t.TempDir(), "c", "*.example.com")}, nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	if mesh.front, err = proxy.New(cfg); err != nil {
		t.Fatal(err)
	}

	mesh.address = l.Addr().String()
	mesh.front.SetLimits(memory, manyFiles)
	mesh.far[0].SetLimits(memory, manyFiles)
	mesh.run(func(ctx context.Context) error { return mesh.front.Run(ctx, l) })
	t.Cleanup(mesh.client.CloseIdleConnections)
	return mesh
}

type uploadKind struct {
	route       string
	length      int64
	contentType string
}

// post sends an upload. It returns the proxy's refusal code, the gRPC message or the error text, and "" on
// success.
func (mesh *uploadMesh) post(ctx context.Context, kind uploadKind, body io.Reader) string {
	r, _ := http.NewRequestWithContext(ctx, http.MethodPost, "https://"+mesh.address+"/upload", body)
	r.Host, r.ContentLength = kind.route+".example.com", kind.length
	r.Header.Set("Content-Type", kind.contentType)
	res, err := mesh.client.RoundTrip(r)
	if err != nil {
		return err.Error()
	}
	defer res.Body.Close()
	defer context.AfterFunc(ctx, func() { res.Body.Close() })() // see closeOnCancel

	if _, err := io.Copy(io.Discard, res.Body); err != nil {
		return err.Error()
	}
	return res.Header.Get("X-Iapmesh-Response") + res.Trailer.Get("Grpc-Message")
}

// pause is an empty reader that blocks until its context is done.
type pause struct{ context.Context }

func (p pause) Read([]byte) (int, error) {
	<-p.Done()
	return 0, io.EOF
}

// startPaused starts an upload, and waits until the application has its first byte.
func (mesh *uploadMesh) startPaused(ctx context.Context, kind uploadKind, size int64, began, results chan string) (resume func()) {
	paused, resume := context.WithCancel(ctx)
	body := io.MultiReader(strings.NewReader("x"), pause{paused}, io.LimitReader(&zeros{after: -1}, size-1))
	go func() { results <- mesh.post(ctx, kind, body) }()

	select {
	case <-began:
	case result := <-results:
		mesh.t.Fatalf("the paused upload ended with %q before the application read its first byte", result)
	}
	return resume
}

// waitForFreeMemory waits until the proxy's whole memory budget is available again. It ignores optional
// memory, which idle connections to another proxy may still hold.
func (mesh *uploadMesh) waitForFreeMemory(p *proxy.Proxy, memory int64) {
	waittest.Eventually(mesh.t, "all memory is free", func() bool {
		slot, ok := p.Limiter().Acquire(new(shed.Route), memory, 0)
		slot.Release()
		return ok
	})
}

func TestSlowUploadsAreNotShed(t *testing.T) {
	t.Parallel()
	const memory, size, count = 4 << 20, 1 << 20, 12
	for name, kind := range map[string]uploadKind{
		"known length":      {"near", size, ""},
		"unknown length":    {"near", -1, ""},
		"two proxies":       {"far", size, ""},
		"gRPC, two proxies": {"far", -1, "application/grpc"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			began, results := make(chan string, count), make(chan string, count)
			mesh := newUploadMesh(t, memory, 16<<10, func(_ http.ResponseWriter, r *http.Request) {
				io.CopyN(io.Discard, r.Body, 1)
				began <- ""
				io.Copy(io.Discard, r.Body)
			})

			var uploads []func()
			for range count {
				uploads = append(uploads, mesh.startPaused(t.Context(), kind, size, began, results))
			}
			for _, resume := range uploads {
				resume()
				if result := <-results; result != "" {
					t.Errorf("the upload failed with %q, want success", result)
				}
			}
			mesh.waitForFreeMemory(mesh.front, memory)
		})
	}
}

func TestUploadsAreShedWhenTheApplicationStopsReading(t *testing.T) {
	t.Parallel()
	const memory, size, count = 2 << 20, 8 << 20, 5
	for name, c := range map[string]struct {
		uploadKind
		responds bool
	}{
		"known length":             {uploadKind{"near", size, ""}, false},
		"unknown length":           {uploadKind{"near", -1, ""}, false},
		"open gRPC stream":         {uploadKind{"near", -1, "application/grpc"}, true},
		"gRPC at the second proxy": {uploadKind{"far", -1, "application/grpc"}, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			began, results := make(chan string, count), make(chan string, count)
			mesh := newUploadMesh(t, memory, 16<<10, func(w http.ResponseWriter, r *http.Request) {
				io.CopyN(io.Discard, r.Body, 1)
				if c.responds {
					w.Header().Set("Content-Type", c.contentType)
					http.NewResponseController(w).Flush()
				}
				began <- ""
				<-r.Context().Done()
			})
			limited := mesh.front
			if c.route == "far" {
				limited = mesh.far[0]
				mesh.front.SetLimits(1<<30, manyFiles)
			}

			ctx, leave := context.WithTimeout(t.Context(), patience)
			defer leave()
			var uploads []func()
			for range count {
				uploads = append(uploads, mesh.startPaused(ctx, c.uploadKind, size, began, results))
			}
			for _, resume := range uploads {
				resume()
			}

			// On a busy machine, an open stream can be reset before its trailer is written.
			result := <-results
			if reset := c.responds && strings.Contains(result, "stream error"); result != "overloaded" && !reset {
				t.Errorf("the first upload ended with %q, want \"overloaded\"", result)
			}
			if got := warningTexts(limited); !strings.Contains(got, c.route+" is overloaded") {
				t.Errorf("warnings = %q, want one that route %s is overloaded", got, c.route)
			}
			if result := mesh.post(ctx, uploadKind{route: "other"}, nil); result != "" {
				t.Errorf("a request to another route failed with %q, want success", result)
			}

			waittest.Eventually(mesh.t, "the audit log has the reason for shedding the upload", func() bool {
				return slices.ContainsFunc(mesh.awaitRecords(audit.KindOutcome, 0), func(r audit.Record) bool {
					return strings.Contains(r.Reason, "no room for more request data")
				})
			})

			leave()
			mesh.waitForFreeMemory(limited, memory)
			if len(began) > 0 {
				t.Error("the application received an upload twice, want no retry")
			}
		})
	}
}

func TestUpstreamFrameBufferCountsAgainstMemoryBudget(t *testing.T) {
	t.Parallel()
	mesh := newUploadMesh(t, 512<<10, 1<<20, func(_ http.ResponseWriter, r *http.Request) { io.Copy(io.Discard, r.Body) })
	mesh.client.ForceAttemptHTTP2 = false

	mesh.post(t.Context(), uploadKind{route: "near"}, nil) // the proxy learns the frame size
	mesh.post(t.Context(), uploadKind{"near", -1, ""}, strings.NewReader("x"))
	if got := warningTexts(mesh.front); !strings.Contains(got, "near is overloaded") {
		t.Errorf("warnings = %q, want one that route near is overloaded", got)
	}
}

func TestWaitingRequestsReserveNoMemoryForFrameBuffer(t *testing.T) {
	t.Parallel()
	const memory, count = 8 << 20, 30 // the budget holds fewer than 20 frame buffers
	for name, c := range map[string]struct {
		uploadKind
		size int64
	}{
		"gRPC":              {uploadKind{"near", -1, "application/grpc"}, 5},
		"gRPC, two proxies": {uploadKind{"far", -1, "application/grpc"}, 5},
		"unknown length":    {uploadKind{"near", -1, ""}, 5},
		"known length":      {uploadKind{"near", 400 << 10, ""}, 400 << 10},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			arrived, results := make(chan struct{}, count), make(chan string, count)
			waiting, respond := context.WithCancel(t.Context())
			defer respond()
			mesh := newUploadMesh(t, memory, 1<<20, func(_ http.ResponseWriter, r *http.Request) {
				io.Copy(io.Discard, r.Body)
				arrived <- struct{}{}
				<-waiting.Done()
			})

			for i := range count {
				go func() { results <- mesh.post(t.Context(), c.uploadKind, io.LimitReader(&zeros{after: -1}, c.size)) }()
				select {
				case <-arrived:
				case result := <-results:
					t.Fatalf("request %d ended with %q before it reached the application", i, result)
				}
			}

			respond()
			for range count {
				if result := <-results; result != "" {
					t.Errorf("the request failed with %q, want success", result)
				}
			}
		})
	}
}

func TestIdleGRPCStreamsReserveNoMemoryForFrameBuffer(t *testing.T) {
	t.Parallel()
	const memory, count = 8 << 20, 30
	began, results := make(chan string, count), make(chan string, count)
	mesh := newUploadMesh(t, memory, 1<<20, func(_ http.ResponseWriter, r *http.Request) {
		io.CopyN(io.Discard, r.Body, 1)
		began <- ""
		io.Copy(io.Discard, r.Body)
	})

	var streams []func()
	for range count {
		streams = append(streams, mesh.startPaused(t.Context(), uploadKind{"near", -1, "application/grpc"}, 5, began, results))
	}

	for _, finish := range streams {
		finish()
		if result := <-results; result != "" {
			t.Errorf("the stream failed with %q, want success", result)
		}
	}
}

// rawClient sends uploads frame by frame on one HTTP/2 connection.
type rawClient struct {
	*http2.Framer
	t         *testing.T
	initial   int
	credit    map[uint32]int // flow-control bytes granted minus bytes sent, by stream ID, excluding a stream's initial window
	responded bool
	pinged    bool
}

func (mesh *uploadMesh) rawClient(t *testing.T) (*rawClient, io.Closer) {
	conn, err := tls.Dial("tcp", mesh.address, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"h2"}})
	if err != nil {
		t.Fatal(err)
	}
	conn.SetDeadline(time.Now().Add(patience))
	io.WriteString(conn, http2.ClientPreface)

	c := &rawClient{Framer: http2.NewFramer(conn, conn), t: t, credit: map[uint32]int{0: 65535}}
	c.WriteSettings()
	c.readFrame()
	return c, conn
}

func (c *rawClient) readFrame() {
	frame, err := c.ReadFrame()
	if err != nil {
		c.t.Fatal(err)
	}

	switch f := frame.(type) {
	case *http2.SettingsFrame:
		if window, ok := f.Value(http2.SettingInitialWindowSize); ok {
			c.initial = int(window)
		}
	case *http2.WindowUpdateFrame:
		c.credit[f.StreamID] += int(f.Increment)
	case *http2.PingFrame:
		c.pinged = true
	case *http2.HeadersFrame, *http2.RSTStreamFrame:
		c.responded = true
	}
}

// upload opens a stream and sends size bytes as flow control permits. It stops early if the proxy responds.
func (c *rawClient) upload(id uint32, size int) {
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	for name, value := range map[string]string{":method": "PUT", ":scheme": "https", ":authority": "near.example.com", ":path": "/"} {
		encoder.WriteField(hpack.HeaderField{Name: name, Value: value})
	}
	c.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block.Bytes(), EndHeaders: true})

	piece := make([]byte, 16<<10)
	for size > 0 && !c.responded {
		n := min(size, len(piece), c.credit[0], c.initial+c.credit[id])
		if n == 0 {
			c.readFrame()
			continue
		}
		c.WriteData(id, false, piece[:n])
		size, c.credit[0], c.credit[id] = size-n, c.credit[0]-n, c.credit[id]-n
	}
}

func readsOneWindow(_ http.ResponseWriter, r *http.Request) {
	io.CopyN(io.Discard, r.Body, inflow.Window)
	<-r.Context().Done()
}

func TestStalledUploadsDoNotExhaustConnectionWindow(t *testing.T) {
	t.Parallel()
	const memory = 16 * inflow.Window
	mesh := newUploadMesh(t, memory, 16<<10, readsOneWindow)
	c, conn := mesh.rawClient(t)
	defer conn.Close()

	c.upload(1, 2*inflow.Window)
	c.upload(3, 2*inflow.Window)
	c.upload(5, 2*inflow.Window)
	c.upload(7, inflow.Window)
	if c.responded {
		t.Error("the proxy refused an upload, want all four accepted")
	}

	conn.Close()
	mesh.waitForFreeMemory(mesh.front, memory)
}

func TestStalledUploadsWithinRouteMemoryBudgetAreNotShed(t *testing.T) {
	t.Parallel()
	mesh := newUploadMesh(t, 17*inflow.Window/4, 16<<10, readsOneWindow)
	c, conn := mesh.rawClient(t)
	defer conn.Close()

	for _, id := range []uint32{1, 3, 5} {
		c.upload(id, 2*inflow.Window)
	}
	c.WritePing(false, [8]byte{})
	for !c.pinged {
		c.readFrame()
	}

	if got := warningTexts(mesh.front); strings.Contains(got, "overloaded") {
		t.Errorf("warnings = %q, want none about overload", got)
	}
}

func TestUploadCannotExceedFlowControlWindow(t *testing.T) {
	t.Parallel()
	mesh := newUploadMesh(t, 16*inflow.Window, 16<<10, readsOneWindow)
	c, conn := mesh.rawClient(t)
	defer conn.Close()

	c.upload(1, 2*inflow.Window)
	if c.initial != inflow.Window || c.credit[1] > 0 || c.responded {
		t.Fatalf("initial window %d, further credit %d, refused: %t; want inflow.Window, no further credit and no refusal",
			c.initial, c.credit[1], c.responded)
	}

	c.initial += 2 * inflow.Window // a client that ignores its window is refused
	c.upload(3, 3*inflow.Window)
	for !c.responded {
		c.readFrame()
	}
}

func TestBodyOfRefusedHTTP2UploadIsClosed(t *testing.T) {
	t.Parallel()
	mesh := newUploadMesh(t, 1<<30, 16<<10, readsOneWindow)
	body, client := io.Pipe()
	client.Close()

	r := httptest.NewRequestWithContext(t.Context(), http.MethodPut, "https://unknown.example.com/", body)
	r.ProtoMajor = 2
	mesh.front.ServeHTTP(httptest.NewRecorder(), r)

	if _, err := body.Read(nil); !errors.Is(err, io.ErrClosedPipe) {
		t.Errorf("reading the body of a refused upload: got error %v, want io.ErrClosedPipe", err)
	}
}

// By default, net/http refuses more than 500 header lines.
func TestRequestHeadersAreLimitedBySizeNotByCount(t *testing.T) {
	t.Parallel()
	const lines = 600
	mesh := newUploadMesh(t, 1<<30, 16<<10, func(http.ResponseWriter, *http.Request) {})

	for _, useHTTP2 := range []bool{false, true} {
		client := &http.Transport{ForceAttemptHTTP2: useHTTP2, TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
		t.Cleanup(client.CloseIdleConnections)

		r, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+mesh.address, nil)
		r.Host, r.Header["X-Tag"] = "far.example.com", slices.Repeat([]string{"a"}, lines)
		res, err := client.RoundTrip(r)
		if err != nil {
			t.Fatal(err)
		}
		res.Body.Close()

		if res.StatusCode != http.StatusOK {
			t.Errorf("%s request with 600 header lines: status %s, want 200", res.Proto, res.Status)
		}
	}
}
