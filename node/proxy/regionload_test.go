package proxy_test

import (
	"io"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/tier"
)

// One connection between two nodes carries at most 250 concurrent requests, so 600 need several
// connections.
func TestCrossRegionRequestsBeyondStreamLimitOfOneConnectionSucceed(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	const all = 600
	var begun atomic.Int64
	last := make(chan struct{})
	mesh := newFarMesh(t, options{routes: farRoutesYAML, app: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if begun.Add(1) == all {
			close(last)
		}
		select {
		case <-last:
		case <-r.Context().Done():
		}
	})}, "us")

	var users sync.WaitGroup
	for i := range all {
		users.Go(func() {
			r := mesh.request(http.MethodPost, "prefix.example.com", "/outside/", nil)
			if i%2 == 0 {
				r.Body, r.ContentLength = io.NopCloser(strings.NewReader("twelve bytes")), 12
			}
			res, err := mesh.server.Client().Transport.RoundTrip(r)
			if err != nil {
				t.Error(err)
				return
			}
			if res.Body.Close(); res.StatusCode != http.StatusOK {
				t.Errorf("status of a concurrent request = %d, want 200", res.StatusCode)
			}
		})
	}
	users.Wait()
}

func TestNoRequestFailsWhenProxyInRemoteRegionStops(t *testing.T) {
	t.Parallel()
	mesh := newFarMesh(t, options{routes: farRoutesYAML}, "us-1", "us-2")

	done := make(chan struct{})
	var users sync.WaitGroup
	for range 4 {
		users.Go(func() {
			for {
				select {
				case <-done:
					return
				default:
				}
				r := mesh.request(http.MethodPost, "prefix.example.com", "/outside/", nil)
				r.Body, r.ContentLength = io.NopCloser(strings.NewReader("twelve bytes")), 12
				res, err := mesh.server.Client().Transport.RoundTrip(r)
				if err != nil {
					t.Error(err)
					return
				}
				if res.Body.Close(); res.StatusCode != http.StatusOK {
					t.Errorf("status of a request while a far node stops = %d, want 200", res.StatusCode)
				}
			}
		})
	}

	mesh.stop()
	for range 20 {
		mesh.get("prefix.example.com", "/outside/", nil).echo(t)
	}
	close(done)
	users.Wait()
}
