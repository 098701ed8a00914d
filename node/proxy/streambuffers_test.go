package proxy_test

import (
	"bytes"
	"fmt"
	"io"
	"net"
	"net/http"
	"runtime"
	"runtime/metrics"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// eventApp serves a stream, and sends an event of the next size in the query whenever next yields. The stream is
// chunked, unless the path is /until-close.
func eventApp(next <-chan struct{}) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "text/event-stream")
		if r.URL.Path == "/until-close" {
			w.Header().Set("Transfer-Encoding", "identity")
		}

		_ = http.NewResponseController(w).Flush()
		for _, size := range r.URL.Query()["size"] {
			select {
			case <-next:
			case <-r.Context().Done():
			}
			_, _ = w.Write(eventOfSize(must.Get(strconv.Atoi(size))))
			_ = http.NewResponseController(w).Flush()
		}
		<-r.Context().Done()
	}
}

func eventOfSize(size int) []byte { return bytes.Repeat([]byte(fmt.Sprint(size, " ")), size)[:size] }

func (mesh *testMesh) openStream(host, path string) io.ReadCloser {
	mesh.t.Helper()
	res := must.Get(mesh.server.Client().Transport.RoundTrip(mesh.request(http.MethodGet, host, path, nil)))
	mesh.t.Cleanup(func() { res.Body.Close() })
	return res.Body
}

// The application sends an event only after the client has received the previous one, so the test would hang if
// the proxy held back any byte.
func TestEventsDoNotWaitForLaterEvents(t *testing.T) {
	t.Parallel()
	sizes := []int{1, 1024, 1025, 4096, 16 << 10, 32 << 10, 32<<10 + 1, 64 << 10, 100_000, 1}
	query := "?"
	for _, size := range sizes {
		query += fmt.Sprint("&size=", size)
	}

	for _, path := range []string{"/chunked", "/until-close"} {
		next := make(chan struct{})
		mesh := nearAndFarMesh(t, options{app: eventApp(next)})
		for _, host := range []string{"near.example.com", "far.example.com"} {
			stream := mesh.openStream(host, path+query)
			for _, size := range sizes {
				next <- struct{}{}
				got := make([]byte, size)
				if _, err := io.ReadFull(stream, got); err != nil || !bytes.Equal(got, eventOfSize(size)) {
					t.Fatalf("%s%s: the event of %d bytes did not arrive intact (error: %v)", host, path, size, err)
				}
			}
		}
	}
}

// liveCopyBuffers returns the number of live objects in the size class of a 32 KiB buffer.
func liveCopyBuffers() int {
	runtime.GC()
	runtime.GC() // empties the pools
	samples := []metrics.Sample{{Name: "/gc/heap/allocs-by-size:bytes"}, {Name: "/gc/heap/frees-by-size:bytes"}}
	metrics.Read(samples)

	allocs, frees := samples[0].Value.Float64Histogram(), samples[1].Value.Float64Histogram()
	class := slices.IndexFunc(allocs.Buckets, func(bound float64) bool { return bound > 32<<10 }) - 1
	return int(allocs.Counts[class] - frees.Counts[class])
}

// The test measures the heap, so it cannot run in parallel.
func TestIdleEventStreamHoldsNoBuffer(t *testing.T) {
	const streams, size = 20, 20_000
	always := make(chan struct{})
	close(always)
	mesh := nearAndFarMesh(t, options{app: eventApp(always), http2: true})

	for _, host := range []string{"near.example.com", "far.example.com"} {
		for _, path := range []string{"/chunked", "/until-close"} {
			before := liveCopyBuffers()
			for range streams {
				must.Get(io.CopyN(io.Discard, mesh.openStream(host, fmt.Sprint(path, "?size=", size)), size))
			}

			waittest.Eventually(mesh.t, "the idle streams of "+host+path+" hold no buffers", func() bool {
				return liveCopyBuffers()-before < streams/2
			})
		}
	}
}

func TestStreamWithoutChunksEndsCleanlyOnlyIfItsConnectionDoes(t *testing.T) {
	t.Parallel()
	end := make(chan struct{})
	mesh := nearAndFarMesh(t, options{app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c, _, err := http.NewResponseController(w).Hijack()
		if err != nil {
			panic(err)
		}
		defer c.Close()

		_, _ = io.WriteString(c, "HTTP/1.0 200 OK\r\n\r\nx")
		<-end
		if r.URL.Path == "/reset" {
			_ = c.(*net.TCPConn).SetLinger(0)
		}
	})})

	for path, wantError := range map[string]bool{"/close": false, "/reset": true} {
		stream := mesh.openStream("near.example.com", path)
		must.Get(io.CopyN(io.Discard, stream, 1))
		end <- struct{}{}

		if rest, err := io.ReadAll(stream); len(rest) > 0 || (err != nil) != wantError {
			t.Errorf("%s: read %q with error %v; want no more data, and an error only after a reset", path, rest, err)
		}
	}
}

// relayProbe is both ends of a WebSocket relay. Like a TLS connection, it returns at most one record per read.
type relayProbe struct {
	records []int         // sizes of the records that are still to be read
	pause   time.Duration // before each record

	left, held int // bytes left of the current record, and bytes read but not written
	delayed    bool
	writes     int
	lastBuffer int // size of the buffer with which the relay waited after the last record
}

func (r *relayProbe) Read(b []byte) (int, error) {
	r.delayed = r.delayed || r.held > 0
	if r.left == 0 {
		if len(r.records) == 0 {
			r.lastBuffer = len(b)
			return 0, io.EOF
		}
		<-time.After(r.pause) // virtual time
		r.left, r.records = r.records[0], r.records[1:]
	}

	n := min(r.left, len(b))
	r.left -= n
	r.held += n
	return n, nil
}

func (r *relayProbe) Write(b []byte) (int, error) {
	r.held -= len(b)
	r.writes++
	return len(b), nil
}

func (r *relayProbe) Close() error { return nil }

func TestWebSocketRelayKeepsLargeBufferOnlyDuringTransfer(t *testing.T) {
	t.Parallel()
	const records = 4000
	for name, tc := range map[string]struct {
		probe     relayProbe
		maxWrites int
	}{
		"transfer in full records": {relayProbe{records: append(slices.Repeat([]int{16 << 10}, records), 2)}, records * 1.1},
		"transfer of release 0.8":  {relayProbe{records: append(slices.Repeat([]int{4 << 10}, records), 2)}, records * 1.1},
		"steady updates":           {relayProbe{records: slices.Repeat([]int{5000}, records), pause: 50 * time.Millisecond}, 2 * records},
	} {
		synctest.Test(t, func(t *testing.T) {
			r := &tc.probe
			new(proxy.Proxy).Join(r, r)

			if r.writes > tc.maxWrites || r.lastBuffer > 1<<10 || r.delayed {
				t.Errorf("%s: %d writes, an idle buffer of %d bytes, data held back: %t; want at most %d, 1024, and false",
					name, r.writes, r.lastBuffer, r.delayed, tc.maxWrites)
			}
		})
	}
}
