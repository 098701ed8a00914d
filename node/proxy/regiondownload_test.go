package proxy_test

import (
	"context"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/proxy/internal/peerpool"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func TestSlowDownloadsFromAnotherRegionAreShed(t *testing.T) {
	t.Parallel()
	const memory = 4 << 20
	admitted, admit := context.WithCancel(t.Context())
	mesh := newUploadMesh(t, memory, 16<<10, func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/download" {
			http.NewResponseController(w).Flush()
			<-admitted.Done()
			io.Copy(w, &zeros{after: -1})
		}
	})
	mesh.client.HTTP2 = &http.HTTP2Config{MaxReceiveBufferPerStream: 64 << 10}

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	for range 6 {
		r, _ := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+mesh.address+"/download", nil)
		r.Host = "far.example.com"
		mesh.client.RoundTrip(r) // the response is deliberately never read
	}
	admit()

	waittest.Eventually(mesh.t, "a download is shed", func() bool {
		return slices.ContainsFunc(mesh.awaitRecords(audit.KindOutcome, 1), func(r audit.Record) bool {
			return r.Reason == peerpool.ErrShed.Error()
		})
	})
	if refusal := mesh.post(ctx, uploadKind{route: "other"}, nil); refusal != "" {
		t.Errorf("a request to another route was refused with %q, want it served", refusal)
	}
	if got := warningTexts(mesh.front); !strings.Contains(got, "slow clients") {
		t.Errorf("warnings = %q, want one about slow clients", got)
	}

	cancel()
	mesh.waitForFreeMemory(mesh.front, memory)
}
