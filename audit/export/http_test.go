package export_test

import (
	"encoding/json"
	"encoding/pem"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/audit/export"
	"github.com/iapmesh/iapmesh/internal/credential"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// receiver is an HTTPS server that records request bodies and responds through a handler that the test
// supplies.
type receiver struct {
	config export.Config // the export's configuration, without a URL
	url    string
	mu     sync.Mutex
	bodies []string
}

func newReceiver(t *testing.T, answer func(w http.ResponseWriter, r *http.Request, body string)) *receiver {
	t.Helper()
	got := &receiver{}
	s := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		got.mu.Lock()
		got.bodies = append(got.bodies, string(body))
		got.mu.Unlock()
		answer(w, r, string(body))
	}))
	t.Cleanup(s.Close)

	dir := t.TempDir()
	got.url = s.URL + "/in?secret=s3cret"
	got.config = export.Config{Name: "siem", TLS: export.TLS{CAFile: filepath.Join(dir, "ca.pem")},
		Token: credential.Credential{File: filepath.Join(dir, "token")}}
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: s.Certificate().Raw})
	for path, data := range map[string][]byte{got.config.TLS.CAFile: ca, got.config.Token.File: []byte("t0ken\n")} {
		if err := os.WriteFile(path, data, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return got
}

func (r *receiver) ocsf() export.Sender {
	c := r.config
	c.OCSF = r.url
	return export.New(c, nil, nil)
}

func (r *receiver) otlp(logger *slog.Logger) export.Sender {
	c := r.config
	c.OTLP = r.url
	return export.New(c, nil, logger)
}

// samples returns one record of each variety that the exports format differently.
func samples() []collect.Entry {
	allowed, anonymous, forged, admin := entry(1), entry(2), entry(3), entry(4)
	allowed.Record = audit.Record{Kind: audit.KindDecision, Time: allowed.Record.Time, Decision: audit.Allow,
		Method: "GET", Host: "billing.example.com", Path: "/invoices", Route: "billing", SourceIP: "203.0.113.7",
		RequestID: "4f1c", TraceID: "4bf92f3577b34da6a3ce929d0e0e4736", Status: 200, DurationMS: 1.5,
		Policies: []string{"billing#0"}, Actor: audit.Actor{Subject: "okta/1", Email: "ana@example.com",
			SessionID: "s1"}}

	anonymous.Record = allowed.Record
	anonymous.Record.Actor, anonymous.Record.Decision, anonymous.Record.Reason = audit.Actor{}, audit.Deny, "no session"
	anonymous.Record.Method, anonymous.Record.Path, anonymous.Record.Status = "PROPFIND", "", 0
	anonymous.Record.TraceID = "not hexadecimal"

	forged.Record = allowed.Record
	forged.Record.Kind = audit.KindForged
	admin.Record = audit.Record{Kind: audit.KindAdmin, Time: admin.Record.Time, Decision: audit.Allow,
		Actor: audit.Actor{Subject: "admin/ops"}}
	return []collect.Entry{allowed, anonymous, forged, admin}
}

func TestOCSFExportSendsEventsThatIncludeOriginalRecord(t *testing.T) {
	t.Parallel()
	r := newReceiver(t, func(w http.ResponseWriter, r *http.Request, _ string) {
		if r.Header.Get("Authorization") != "Bearer t0ken" || r.Header.Get("Content-Type") != "application/json" {
			w.WriteHeader(http.StatusUnauthorized)
		}
	})

	if err := r.ocsf()(t.Context(), samples()); err != nil {
		t.Fatal(err)
	}

	var events []map[string]any
	if err := json.Unmarshal([]byte(r.bodies[0]), &events); err != nil || len(events) != 4 {
		t.Fatalf("request has %d events, error %v; want 4", len(events), err)
	}
	for i, e := range events {
		record, err := json.Marshal(e["unmapped"])
		if err != nil {
			t.Fatal(err)
		}
		want := samples()[i].Record
		if got, err := audit.Decode(record); err != nil || cmp.Diff(got, want) != "" {
			t.Errorf("event %d does not contain the original record: error %v, diff (-got +want):\n%s",
				i, err, cmp.Diff(got, want))
		}
		delete(e, "unmapped")
	}

	common := `"category_uid":6,"class_uid":6003,"time":1772366400000`
	metadata := func(seq, code string) string {
		return `"metadata":{"version":"1.5.0","uid":"px-1/01988f0e5a3c9d21/` + seq + `","event_code":"` + code +
			`","product":{"name":"iapmesh","vendor_name":"iapmesh"}}`
	}

	for i, text := range []string{
		`{` + common + `,` + metadata("1", "decision") + `,"activity_id":2,"type_uid":600302,"severity_id":1,"status_id":1,
			"status_code":"succeeded",
			"actor":{"user":{"uid":"okta/1","name":"ana@example.com","email_addr":"ana@example.com"},"session":{"uid":"s1"}},
			"api":{"operation":"GET","service":{"name":"billing"},"request":{"uid":"4f1c"}},"src_endpoint":{"ip":"203.0.113.7"},
			"http_request":{"http_method":"GET","url":{"hostname":"billing.example.com","path":"/invoices"}},
			"http_response":{"code":200}}`,
		`{` + common + `,` + metadata("2", "decision") + `,"activity_id":99,"activity_name":"PROPFIND","type_uid":600399,
			"severity_id":2,"status_id":2,"status_code":"refused","status_detail":"no session",
			"actor":{"user":{"name":"unknown"}},
			"api":{"operation":"PROPFIND","service":{"name":"billing"},"request":{"uid":"4f1c"}},
			"src_endpoint":{"ip":"203.0.113.7"},
			"http_request":{"url":{"hostname":"billing.example.com","path":"/"}}}`,
		`{` + common + `,` + metadata("3", "forged") + `,"activity_id":99,"activity_name":"forged","type_uid":600399,
			"severity_id":4,"status_id":0,"actor":{"app_name":"iapmesh"},"api":{"operation":"forged"},
			"src_endpoint":{"name":"px-1"}}`,
		`{` + common + `,` + metadata("4", "admin") + `,"activity_id":99,"activity_name":"admin","type_uid":600399,
			"severity_id":1,"status_id":1,"status_code":"succeeded",
			"actor":{"user":{"uid":"admin/ops","name":"admin/ops"}},
			"api":{"operation":"admin"},"src_endpoint":{"name":"px-1"}}`,
	} {
		var want map[string]any
		if err := json.Unmarshal([]byte(text), &want); err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff(want, events[i]); diff != "" {
			t.Errorf("event %d differs (-want +got):\n%s", i, diff)
		}
	}
}

// The first eight methods are the values that objects/http_request.json in github.com/ocsf/ocsf-schema
// allows before version 1.6.0.
func TestOCSFHTTPMethodIsLimitedToSchemaValues(t *testing.T) {
	t.Parallel()
	r := newReceiver(t, func(http.ResponseWriter, *http.Request, string) {})
	for i, method := range strings.Fields("CONNECT DELETE GET HEAD OPTIONS POST PUT TRACE PATCH MKCOL get") {
		entries := samples()[:1]
		entries[0].Record.Method = method
		if err := r.ocsf()(t.Context(), entries); err != nil {
			t.Fatal(err)
		}
		if body := r.bodies[i]; strings.Contains(body, `"http_method":"`+method+`"`) != (i < 8) ||
			!strings.Contains(body, `"operation":"`+method+`"`) {
			t.Errorf("method %s: event = %s, want the method in operation, and in http_method only if the schema allows it",
				method, body)
		}
	}
}

func TestOTLPExportEncodesRecordsAndHandlesResponses(t *testing.T) {
	t.Parallel()
	answer := `{}`
	r := newReceiver(t, func(w http.ResponseWriter, _ *http.Request, _ string) { _, _ = io.WriteString(w, answer) })
	var log strings.Builder
	send := r.otlp(slog.New(slog.NewTextHandler(&log, nil)))

	if err := send(t.Context(), samples()[3:]); err != nil || log.Len() > 0 {
		t.Fatalf("send: got error %v and log %q, want neither", err, log.String())
	}

	const want = `{"resourceLogs":[{"resource":{"attributes":[{"key":"service.name","value":{"stringValue":"iapmesh"}}]},` +
		`"scopeLogs":[{"logRecords":[{"timeUnixNano":"1772366400000000000","severityNumber":9,` +
		`"body":{"kvlistValue":{"values":[{"key":"actor","value":{"kvlistValue":{"values":[` +
		`{"key":"subject","value":{"stringValue":"admin/ops"}}]}}},{"key":"decision","value":{"stringValue":"allow"}},` +
		`{"key":"kind","value":{"stringValue":"admin"}},{"key":"time","value":{"stringValue":"2026-03-01T12:00:00Z"}}]}},` +
		`"attributes":[{"key":"log.record.uid","value":{"stringValue":"px-1/01988f0e5a3c9d21/4"}},` +
		`{"key":"user.id","value":{"stringValue":"admin/ops"}},` +
		`{"key":"iapmesh.action","value":{"stringValue":"admin"}},` +
		`{"key":"iapmesh.result","value":{"stringValue":"succeeded"}}]}],` +
		`"scope":{"name":"audit"}}]}]}`
	if diff := cmp.Diff(want, r.bodies[0]); diff != "" {
		t.Errorf("request body differs (-want +got):\n%s", diff)
	}

	answer = `{"partialSuccess":{"rejectedLogRecords":"2","errorMessage":"too old` + strings.Repeat("!", 5000) + `"}}`
	if err := send(t.Context(), samples()); err != nil || !strings.Contains(log.String(), "records=2") ||
		!strings.Contains(log.String(), "too old") || log.Len() > 1000 {
		t.Errorf("partial success: got error %v and log %q, want no error and a short log entry with the count and reason",
			err, log.String())
	}
	for _, text := range []string{`"traceId":"4bf92f3577b34da6a3ce929d0e0e4736"`, `"value":{"doubleValue":1.5}`,
		`"value":{"intValue":"200"}`, `{"arrayValue":{"values":[{"stringValue":"billing#0"}]}}`, `"severityNumber":13`} {
		if !strings.Contains(r.bodies[1], text) {
			t.Errorf("want %s in the request body, got %s", text, r.bodies[1])
		}
	}
	if got := regexp.MustCompile(`"traceId":"[^"]+"`).FindAllString(r.bodies[1], -1); len(slices.Compact(got)) != 1 {
		t.Errorf("trace IDs in the request = %s, want only the valid one", got)
	}

	answer = "<html>"
	if err := send(t.Context(), samples()); !fault.Is(err, fault.Unavailable) {
		t.Errorf("response that is not OTLP: got error %v, want Unavailable", err)
	}
}

func TestHTTPExportReportsReceiverFailures(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		answer func(http.ResponseWriter, *http.Request, string)
		want   string
	}{
		"it is busy": {func(w http.ResponseWriter, _ *http.Request, _ string) { w.WriteHeader(503) }, "responded with 503"},
		"it redirects": {func(w http.ResponseWriter, r *http.Request, _ string) {
			http.Redirect(w, r, "/other", http.StatusTemporaryRedirect)
		},
			"307"},
		"it breaks the connection": {func(http.ResponseWriter, *http.Request, string) { panic(http.ErrAbortHandler) },
			"127.0.0.1"},
		"it takes nothing": {func(w http.ResponseWriter, _ *http.Request, _ string) { w.WriteHeader(413) },
			collect.ErrRefused.Error() + ": 413"},
		"it does not understand them": {func(w http.ResponseWriter, _ *http.Request, _ string) { w.WriteHeader(400) },
			collect.ErrRefused.Error() + ": 400"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newReceiver(t, tc.answer)
			err := r.ocsf()(t.Context(), samples())
			if !fault.Is(err, fault.Unavailable) || !strings.Contains(err.Error(), tc.want) ||
				strings.Contains(err.Error(), "s3cret") || strings.Contains(err.Error(), "t0ken") {
				t.Errorf("send: got error %v, want Unavailable with %q and without secrets", err, tc.want)
			}
		})
	}
}
