package proxy_test

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptrace"
	"net/textproto"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// disk wraps the real file system, and lets a test make syncs stall or fail.
type disk struct {
	mu      sync.Mutex
	stalled chan struct{} // while not nil, syncs block until it is closed
	failing atomic.Bool
}

func (d *disk) stall() (release func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	stalled := make(chan struct{})
	d.stalled = stalled
	return sync.OnceFunc(func() {
		d.mu.Lock()
		d.stalled = nil
		d.mu.Unlock()
		close(stalled)
	})
}

func (d *disk) open(path string, flag int) (spool.File, error) {
	f, err := os.OpenFile(path, flag, 0o600)
	if err != nil {
		return nil, err
	}
	return &diskFile{f, d}, nil
}

type diskFile struct {
	*os.File
	disk *disk
}

func (f *diskFile) Sync() error {
	f.disk.mu.Lock()
	stalled := f.disk.stalled
	f.disk.mu.Unlock()
	if stalled != nil {
		<-stalled
	}
	if f.disk.failing.Load() {
		return errors.New("input/output error")
	}
	return f.File.Sync()
}

// secretApp returns an application that signals each call on called, and responds with a secret.
func secretApp(called chan<- struct{}) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		called <- struct{}{}
		if r.URL.Path == "/hints" {
			w.WriteHeader(http.StatusEarlyHints)
		}
		w.Header().Set("Set-Cookie", "secret=1")
		fmt.Fprint(w, "secret")
	})
}

func durableRoutes(durable, onFailure string) string {
	return strings.Replace(routesYAML, "hosts: [billing",
		fmt.Sprintf("audit: {durable: %s, on_failure: %s}\nhosts: [billing", durable, onFailure), 1)
}

func TestResponseWaitsUntilAuditRecordIsDurable(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		durable, path string
		reaches       bool // whether the application is called while the disk is stalled
	}{
		"before_answer":                   {"before_answer", "/", true},
		"before_answer, with early hints": {"before_answer", "/hints", true},
		"before_forward":                  {"before_forward", "/", false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d, called := &disk{}, make(chan struct{}, 1)
			mesh := newTestMesh(t, options{routes: durableRoutes(tc.durable, "refuse"), app: secretApp(called), files: d.open})
			cookie := mesh.ana()
			mesh.get("billing.example.com", "/", cookie) // warm up
			<-called

			release := d.stall()
			defer release()
			answered, hinted := make(chan response, 1), make(chan struct{}, 1)
			r := mesh.request(http.MethodGet, "billing.example.com", tc.path, cookie)
			r = r.WithContext(httptrace.WithClientTrace(r.Context(), &httptrace.ClientTrace{
				Got1xxResponse: func(int, textproto.MIMEHeader) error { hinted <- struct{}{}; return nil },
			}))

			go func() { answered <- mesh.do(r) }()
			mesh.awaitRecords(audit.KindDecision, 2)
			if tc.reaches {
				<-called
			}

			select {
			case <-answered:
				t.Error("the response arrived before the audit record was on disk")
			case <-hinted:
				t.Error("early hints were sent before the record was on disk")
			case <-called:
				t.Error("the application was called before the record was on disk")
			case <-time.After(100 * time.Millisecond):
			}

			release()
			if res := <-answered; res.StatusCode != http.StatusOK || res.body != "secret" {
				t.Errorf("response after the disk recovered = %d %s, want 200 \"secret\"", res.StatusCode, res.body)
			}
			if tc.path == "/hints" && len(hinted) != 1 {
				t.Error("the client received no early hints after the disk recovered, want them forwarded")
			}
		})
	}
}

func TestOnFailureSettingDecidesResponseWhenAuditWriteFails(t *testing.T) {
	t.Parallel()
	type failure func(mesh *testMesh, d *disk)
	full := func(mesh *testMesh, _ *disk) { mesh.auditLog.rejectWith(fault.New(fault.Exhausted, "no room")) }
	fails := func(_ *testMesh, d *disk) { d.failing.Store(true) }
	stalls := func(mesh *testMesh, d *disk) { mesh.t.Cleanup(d.stall()) }

	for name, tc := range map[string]struct {
		durable, onFailure string
		fail               failure
		want               int
		gap                string
		called             string // how often the application must be called: "once", "never", or "" for either
	}{
		"full, refuse":  {"before_answer", "refuse", full, 503, "", "never"},
		"full, serve":   {"before_answer", "serve", full, 200, "billing exhausted", "once"},
		"stall, refuse": {"before_answer", "refuse", stalls, 503, "", "once"},
		"stall, serve":  {"before_answer", "serve", stalls, 200, "billing not_durable", "once"},
		// Checkpoint timing decides whether the record hits the failing disk or a spool that has already noticed
		// the failure.
		"fails, refuse":                 {"before_answer", "refuse", fails, 503, "", ""},
		"fails, serve":                  {"before_answer", "serve", fails, 200, "billing ", "once"},
		"fails, before_forward, refuse": {"before_forward", "refuse", fails, 503, "", "never"},
		"fails, before_forward, serve":  {"before_forward", "serve", fails, 200, "billing ", "once"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d, called := &disk{}, make(chan struct{}, 2)
			mesh := newTestMesh(t, options{routes: durableRoutes(tc.durable, tc.onFailure), app: secretApp(called),
				files: d.open, wait: 200 * time.Millisecond})
			cookie := mesh.ana()

			tc.fail(mesh, d)
			res := mesh.get("billing.example.com", "/", cookie)
			if res.StatusCode != tc.want || tc.want == 503 && res.code() != "not_recorded" {
				t.Errorf("response = %d %v %s, want status %v, with the code \"not_recorded\" if 503",
					res.StatusCode, res.Header, res.body, tc.want)
			}
			if tc.want == 503 && (strings.Contains(res.body, "secret") || res.Header.Get("Set-Cookie") != "") {
				t.Errorf("the 503 response leaks the application's cookie or body: %v %s", res.Header, res.body)
			}
			if tc.called == "once" && len(called) != 1 || tc.called == "never" && len(called) != 0 {
				t.Errorf("the application was called %d times, want %v", len(called), tc.called)
			}

			mesh.auditLog.mu.Lock()
			gaps := strings.Join(mesh.auditLog.gaps, ", ")
			mesh.auditLog.mu.Unlock()
			if tc.gap != "" && !strings.Contains(gaps, tc.gap) || tc.gap == "" &&
				strings.Contains(gaps, "not_durable") {
				t.Errorf("reported audit gaps = %s, want %q among them (no not_durable gap if that is empty)", gaps, tc.gap)
			}
		})
	}
}

// A denial is audit evidence too, so its record must be on disk before the client gets the response.
func TestDenialWaitsUntilAuditRecordIsDurable(t *testing.T) {
	t.Parallel()
	d := &disk{}
	mesh := newTestMesh(t, options{files: d.open})
	cookie, _ := mesh.signInAs("okta/staff")

	release := d.stall()
	defer release()
	answered := make(chan response, 1)
	go func() { answered <- mesh.get("billing.example.com", "/", cookie) }()
	mesh.awaitRecords(audit.KindDecision, 1)

	select {
	case <-answered:
		t.Error("the denial was sent before its audit record was on disk")
	case <-time.After(50 * time.Millisecond):
	}

	release()
	if res := <-answered; res.StatusCode != http.StatusForbidden {
		t.Errorf("status after the disk recovered = %d, want 403", res.StatusCode)
	}
}
