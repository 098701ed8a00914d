package e2e_test

import (
	"fmt"
	"hash/crc32"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// How much a node's memory may grow, in bytes, while it forwards a large file, and for each file that waits
// for a slow user or application.
const (
	largeFileMemoryLimit = 30 << 20
	slowFileMemoryLimit  = 1 << 20
)

// TestLargeFilesTransferWithBoundedMemory uploads and downloads files through a node. The node's memory must not grow with the file
// size, or while users and applications are slow.
func TestLargeFilesTransferWithBoundedMemory(t *testing.T) {
	t.Parallel()
	size := 256 << 20
	if os.Getenv("IAPMESH_APPS") != "" {
		size = 2 << 30
	}

	m := harness.StartMesh(t)
	s := &fileStory{t: t, resume: make(chan struct{})}
	in := m.In("us-east") // avoid the first node, which also collects audit records
	applications, routes := map[string]string{}, ""
	for _, scheme := range []string{"http", "h2c"} {
		application := httptest.NewUnstartedServer(s)
		application.Config.Protocols = &http.Protocols{}
		application.Config.Protocols.SetHTTP1(scheme == "http")
		application.Config.Protocols.SetUnencryptedHTTP2(scheme == "h2c")
		application.Start()
		t.Cleanup(application.Close)
		applications[scheme] = application.URL
		routes += fmt.Sprintf("---\nkind: Route\nname: %s\nhosts: [%s]\npath: /%[1]s\nidentity_providers: [dev]\n"+
			"allow: [{authenticated: true}]\nupstreams: [{url: '%[1]s://%[3]s'}]\n", scheme, m.Hosts.Echo,
			application.Listener.Addr())
	}

	config := filepath.Join(t.TempDir(), "files.yaml")
	if err := os.WriteFile(config, []byte(routes), 0o600); err != nil {
		t.Fatal(err)
	}
	m.Run("apply", "-f", config, "--wait")
	ana := m.Person("ana")
	ana.SignsIn(in, m.Hosts.Echo)

	up, down := s.passes(http.DefaultClient, applications["http"], size)
	t.Logf("without the mesh: %.0f MB/s up, %.0f MB/s down", up, down)
	for _, scheme := range []string{"http", "h2c"} {
		t.Run(scheme, func(t *testing.T) {
			s.t = t
			c := dev.Client(dev.Config{CA: m.Roots, NoHTTP2: scheme == "http"})
			c.Jar = ana.Browser.Client.Jar
			defer c.CloseIdleConnections()
			at := in.URL(m.Hosts.Echo, "/"+scheme)
			s.passes(c, at, 8<<20) // warm up, to exclude one-time allocations

			before := resetPeak(t, in.PID)
			up, down := s.passes(c, at, size)
			took := peakMemory(t, in.PID) - before
			t.Logf("%.0f MB/s up, %.0f MB/s down, %d MB of memory", up, down, took>>20)
			if took > largeFileMemoryLimit {
				t.Errorf("peak memory grew by %v bytes for a large file, want at most %v", took, largeFileMemoryLimit)
			}

			const n = 20
			before = resetPeak(t, in.PID)
			s.stallsTransfers(c, at, n)
			took = peakMemory(t, in.PID) - before
			t.Logf("%d stalled transfers: %d MB of memory", 2*n, took>>20)
			if took > largeFileMemoryLimit+2*n*slowFileMemoryLimit {
				t.Errorf("peak memory grew by %v bytes with stalled transfers, want at most %v plus %v per transfer",
					took, largeFileMemoryLimit, slowFileMemoryLimit)
			}
		})
	}
}

// resetPeak resets a process's peak memory counter and returns its new value.
func resetPeak(t *testing.T, pid int) int {
	t.Helper()
	if err := os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", pid), []byte("5"), 0); err != nil {
		t.Fatal(err)
	}
	return peakMemory(t, pid)
}

// fileStory is both the file application and its clients.
type fileStory struct {
	t      *testing.T
	moved  atomic.Int64  // bytes that users and the application have sent
	resume chan struct{} // closed to let the stalled transfers continue
}

// ServeHTTP answers a PUT with the file's checksum, and a GET with a file.
func (s *fileStory) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.Method == http.MethodPut {
		if r.FormValue("wait") != "" {
			<-s.resume
		}
		fmt.Fprint(w, checksum(r.Body))
		return
	}
	var size int
	if _, err := fmt.Sscan(r.FormValue("size"), &size); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	w.Header().Set("Content-Length", fmt.Sprint(size))
	_, _ = io.Copy(w, s.file(size))
}

func (s *fileStory) file(size int) io.Reader {
	return io.LimitReader(&endless{moved: &s.moved}, int64(size))
}

// endless is a reader that repeats the same random bytes forever.
type endless struct {
	at    int
	moved *atomic.Int64
}

var random = func() []byte {
	b := make([]byte, 1<<20+1) // an odd length, so that no buffer size divides it
	_, _ = rand.NewChaCha8([32]byte{}).Read(b)
	return b
}()

func (e *endless) Read(b []byte) (int, error) {
	n := copy(b, random[e.at:])
	e.at = (e.at + n) % len(random)
	e.moved.Add(int64(n))
	return n, nil
}

func checksum(r io.Reader) string {
	sum := crc32.New(crc32.MakeTable(crc32.Castagnoli)) // the fastest checksum available
	n, err := io.Copy(sum, r)
	return fmt.Sprintf("%d bytes, checksum %x, error %v", n, sum.Sum32(), err)
}

// sends uploads a file and returns the application's response, or the error text.
func (s *fileStory) sends(c *http.Client, url string, size int) string {
	r, err := http.NewRequestWithContext(s.t.Context(), http.MethodPut, url, s.file(size))
	if err != nil {
		return err.Error()
	}
	r.ContentLength = int64(size)

	res, err := c.Do(r)
	if err != nil {
		return err.Error()
	}
	defer res.Body.Close()

	said, err := io.ReadAll(res.Body)
	if err != nil {
		return err.Error()
	}
	return string(said)
}

// gets downloads a file and returns its checksum. It starts reading the body only when ready is closed.
func (s *fileStory) gets(c *http.Client, url string, size int, ready <-chan struct{}) string {
	r, err := http.NewRequestWithContext(s.t.Context(), http.MethodGet, fmt.Sprintf("%s?size=%d", url, size), nil)
	if err != nil {
		return err.Error()
	}

	res, err := c.Do(r)
	if err != nil {
		return err.Error()
	}
	defer res.Body.Close()
	<-ready
	return checksum(res.Body)
}

// passes uploads and downloads a file, and returns the speeds in MB/s.
func (s *fileStory) passes(c *http.Client, url string, size int) (up, down float64) {
	s.t.Helper()
	want := checksum(s.file(size))
	now := make(chan struct{})
	close(now)

	speed := func(pass func() string) float64 {
		began := time.Now()
		if got := pass(); got != want {
			s.t.Fatalf("transferred file has %s, want %s", got, want)
		}
		return float64(size) / 1e6 / time.Since(began).Seconds()
	}
	return speed(func() string { return s.sends(c, url, size) }),
		speed(func() string { return s.gets(c, url, size, now) })
}

// stallsTransfers starts n downloads that the clients do not read, and n uploads that the application does
// not read. Once no more bytes move, it lets all of them finish.
func (s *fileStory) stallsTransfers(c *http.Client, url string, n int) {
	s.t.Helper()
	const size = 12 << 20 // larger than all buffers along the path
	want := checksum(s.file(size))
	s.resume = make(chan struct{})

	var all sync.WaitGroup
	for range n {
		all.Go(func() {
			if got := s.gets(c, url, size, s.resume); got != want {
				s.t.Errorf("slow download has %s, want %s", got, want)
			}
		})
		all.Go(func() {
			if got := s.sends(c, url+"?wait=1", size); got != want {
				s.t.Errorf("upload to a slow application has %s, want %s", got, want)
			}
		})
	}
	defer all.Wait()
	defer close(s.resume)

	last, still := int64(0), 0
	harness.Eventually(s.t, harness.DoneWithin, "all transfers have stalled", func() error {
		if now := s.moved.Load(); now != last {
			last, still = now, 0
		} else if still++; still == 20 {
			return nil
		}
		return fmt.Errorf("%d MB have moved", last>>20)
	})
}
