// Package buckettest provides S3-compatible object storage on 127.0.0.1 for tests, with fault injection.
// Under `make e2e-apps` it runs a real SeaweedFS. Otherwise it uses an in-memory fake, so that the same tests
// run in `make test`.
package buckettest

import (
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
)

// The storage's only bucket, and the only credentials that it accepts.
const (
	Bucket          = "audit"
	AccessKeyID     = "test-key"
	SecretAccessKey = "test-secret"
)

// Storage is object storage with one empty bucket.
type Storage struct {
	Endpoint            string // http://127.0.0.1:PORT
	KeyFile, SecretFile string // files that contain the credentials
	Real                bool   // true for SeaweedFS, false for the fake

	fails    atomic.Pointer[func(*http.Request) bool]
	requests atomic.Int64
}

// Start starts the storage, and stops it when the test ends.
func Start(t testing.TB) *Storage {
	t.Helper()
	s := &Storage{KeyFile: File(t, AccessKeyID), SecretFile: File(t, SecretAccessKey)}
	var storage http.Handler = &fakeS3{objects: map[string][]byte{}}
	if apps := os.Getenv("IAPMESH_APPS"); apps != "" {
		storage, s.Real = startSeaweedFS(t, filepath.Join(apps, "seaweedfs", "bin", "weed")), true
	}

	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s.requests.Add(1)
		if fails := s.fails.Load(); fails != nil && (*fails)(r) {
			panic(http.ErrAbortHandler)
		}
		storage.ServeHTTP(w, r)
	}))
	t.Cleanup(server.Close)
	s.Endpoint = server.URL
	return s
}

// Fail aborts the connection of every later request for which selected returns true.
func (s *Storage) Fail(selected func(*http.Request) bool) { s.fails.Store(&selected) }

// SetDown starts or ends a simulated outage.
func (s *Storage) SetDown(down bool) { s.Fail(func(*http.Request) bool { return down }) }

// Requests returns the number of requests received so far.
func (s *Storage) Requests() int64 { return s.requests.Load() }

// File writes content to a temporary file with mode 0600, and returns its path.
func File(t testing.TB, content string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}
