package proxy_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// downloadLab is a proxy that serves HTTPS, and lets a test intercept its large writes to clients.
type downloadLab struct {
	*testMesh
	net.Listener
	served       *proxy.Proxy
	onLargeWrite func() error
	largeWrites  atomic.Int32
}

type interceptedConn struct {
	net.Conn
	lab *downloadLab
}

func (l *downloadLab) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	return interceptedConn{c, l}, err
}

func (c interceptedConn) Write(b []byte) (int, error) {
	if len(b) > 20<<10 { // more than one TLS record
		c.lab.largeWrites.Add(1)
		if err := c.lab.onLargeWrite(); err != nil {
			return 0, err
		}
	}
	return c.Conn.Write(b)
}

// fileOfSize returns content that differs for each size, so that a test detects two downloads being mixed
// up.
func fileOfSize(size int) []byte {
	content := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{byte(size), byte(size >> 8), byte(size >> 16)}).Read(content)
	return content
}

func serveFileOfSize(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Length", r.URL.Path[1:])
	_, _ = w.Write(fileOfSize(must.Get(strconv.Atoi(r.URL.Path[1:]))))
}

func startDownloadLab(t *testing.T, app http.HandlerFunc, memory int64, onLargeWrite func() error) *downloadLab {
	t.Helper()
	l := &downloadLab{testMesh: newTestMesh(t, options{app: app}), onLargeWrite: onLargeWrite,
		Listener: must.Get(new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0"))}

	cfg := l.cfg
	cfg.Certificates = must.Get(proxy.LoadCertificates(
		[]proxy.CertificateFiles{writePair(t, t.TempDir(), "c", "*.example.com")}, nil, nil))
	l.served = must.Get(proxy.New(cfg))
	l.served.SetLimits(memory, 1<<20)
	l.run(func(ctx context.Context) error { return l.served.Run(ctx, l) })
	return l
}

func (l *downloadLab) open(path string, http2 bool) (*http.Response, error) {
	transport := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, ForceAttemptHTTP2: http2,
		DisableKeepAlives: true}
	r := must.Get(http.NewRequestWithContext(l.t.Context(), http.MethodGet, "https://"+l.Addr().String()+path, nil))
	r.Host = "open.example.com"
	return transport.RoundTrip(r)
}

// download returns an error unless the file of the given size arrives intact.
func (l *downloadLab) download(size int, http2 bool) error {
	res, err := l.open(fmt.Sprint("/", size), http2)
	if err != nil {
		return err
	}
	defer res.Body.Close()

	got, err := io.ReadAll(res.Body)
	if err == nil && !bytes.Equal(got, fileOfSize(size)) {
		err = fmt.Errorf("status %d: got %d bytes that differ from the file of %d", res.StatusCode, len(got), size)
	}
	return err
}

func (l *downloadLab) awaitLent(want int) {
	waittest.Eventually(l.t, fmt.Sprint(want, " bulk buffers are lent"), func() bool { return l.served.LentBulkBuffers() == want })
}

const ampleMemory = 1 << 30

func TestConcurrentDownloadsArriveIntact(t *testing.T) {
	t.Parallel()
	l := startDownloadLab(t, serveFileOfSize, ampleMemory, func() error { return nil })
	sizes := rand.New(rand.NewPCG(114, 0))

	var clients sync.WaitGroup
	for i := range 24 {
		size := 250<<10 + sizes.IntN(1<<20)
		clients.Go(func() {
			if err := l.download(size, i%2 == 0); err != nil {
				t.Error(err)
			}
		})
	}
	clients.Wait()

	l.awaitLent(0)
}

func TestStalledDownloadsHoldAtMostSixteenBulkBuffers(t *testing.T) {
	t.Parallel()
	const size, limit = 2 << 20, 16
	resume := make(chan struct{})
	l := startDownloadLab(t, serveFileOfSize, ampleMemory, func() error {
		<-resume
		return errors.New("the client has gone")
	})

	// Start one at a time. A download never stalls if each of its reads happens to be short.
	var stalled sync.WaitGroup
	for l.largeWrites.Load() < limit {
		before, ended := l.largeWrites.Load(), new(atomic.Bool)
		stalled.Go(func() {
			_ = l.download(size, false)
			ended.Store(true)
		})
		waittest.Eventually(l.t, "the download has stalled or ended", func() bool { return l.largeWrites.Load() > before || ended.Load() })
	}
	l.awaitLent(limit)

	if err := l.download(size, false); err != nil || l.largeWrites.Load() != limit {
		t.Errorf("a download beyond the limit: got error %v with %d large writes in total, want success and still %d",
			err, l.largeWrites.Load(), limit)
	}

	close(resume)
	stalled.Wait()
	l.awaitLent(0)
}

func TestSlowDownloadStopsUsingBulkBuffer(t *testing.T) {
	t.Parallel()
	l := startDownloadLab(t, serveFileOfSize, ampleMemory, func() error {
		<-time.After(60 * time.Millisecond)
		return nil
	})

	must.Do(t, l.download(6<<20, false))

	if n := l.largeWrites.Load(); n > 2 {
		t.Errorf("%d slow writes used a bulk buffer, want at most 2", n)
	}
}

func TestBulkBuffersCountAgainstTheMemoryBudget(t *testing.T) {
	t.Parallel()
	l := startDownloadLab(t, serveFileOfSize, 4<<20, func() error { return nil }) // an eighth of this budget is too small for a bulk buffer

	must.Do(t, l.download(2<<20, false))

	if n := l.largeWrites.Load(); n > 0 {
		t.Errorf("%d writes used a bulk buffer, want none", n)
	}
}

func TestBytesSentBeforeUpstreamPausesAreFlushedToClient(t *testing.T) {
	t.Parallel()
	const sent = 5 * 32 << 10

	for name, framing := range map[string]string{
		"in the middle of a large chunk": "Transfer-Encoding: chunked\r\n\r\n100000\r\n",
		"with a known length":            "Content-Length: 1048576\r\n\r\n",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			l := startDownloadLab(t, func(w http.ResponseWriter, _ *http.Request) {
				c, _, _ := http.NewResponseController(w).Hijack()
				defer c.Close()
				_, _ = c.Write(append([]byte("HTTP/1.1 200 OK\r\n"+framing), fileOfSize(sent)...))
				<-t.Context().Done()
			}, ampleMemory, func() error { return nil })

			res := must.Get(l.open("/", false))
			defer res.Body.Close()
			defer time.AfterFunc(patience, func() { res.Body.Close() }).Stop()

			if _, err := io.ReadFull(res.Body, make([]byte, sent)); err != nil {
				t.Errorf("reading the bytes sent before the application's pause: got error %v, want them delivered", err)
			}
		})
	}
}
