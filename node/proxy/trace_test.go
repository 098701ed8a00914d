package proxy_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/coder/websocket"
	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/tracing"
	"github.com/iapmesh/iapmesh/testkit/otlp"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const (
	theirTrace  = "4bf92f3577b34da6a3ce929d0e0e4736"
	theirSpan   = "00f067aa0ba902b7"
	theirParent = "00-" + theirTrace + "-" + theirSpan + "-01"
)

// tracedMesh is a test mesh that traces every request and exports the spans to a fake collector.
type tracedMesh struct {
	*testMesh
	collector otlp.Collector
}

func newTracedMesh(t *testing.T, o options) *tracedMesh {
	t.Helper()
	mesh := &tracedMesh{}
	server := httptest.NewServer(&mesh.collector)
	t.Cleanup(server.Close)
	o.tracer = tracing.New(tracing.Config{OTLP: server.URL + "/v1/traces", SampleRatio: 1}, tracing.Node{})
	mesh.testMesh = newTestMesh(t, o)
	mesh.run(o.tracer.Run)
	return mesh
}

func (mesh *tracedMesh) spanOf(res *http.Response) (span otlp.Span) {
	mesh.t.Helper()
	id := res.Header.Get("X-Request-Id")
	waittest.Eventually(mesh.t, "the span of request "+id+" arrives", func() (found bool) {
		span, found = mesh.collector.Find(func(s otlp.Span) bool { return s.Attributes["iapmesh.request_id"] == id })
		return found
	})
	return span
}

func TestSpanDescribesRequestWithoutUserData(t *testing.T) {
	t.Parallel()
	mesh := newTracedMesh(t, options{routes: routesYAML + `---
kind: Route
name: down
hosts: [down.example.com]
path: /people
upstreams: [{url: "http://127.0.0.1:1"}]
allow: [{anyone: true}]
`})

	staff, _ := mesh.signInAs("okta/staff")
	billing := " server.address=billing.example.com http.route=/ iapmesh.route=billing"
	cases := []struct {
		method, host string
		cookie       *http.Cookie
		name, want   string
		failed       bool
	}{
		{"GET", "billing.example.com", mesh.ana(), "GET /", "http.request.method=GET http.response.status_code=200 " +
			"iapmesh.decision=allow iapmesh.upstream=" + mesh.app.URL + billing, false},
		{"POST", "billing.example.com", staff, "POST /", "http.request.method=POST http.response.status_code=403 " +
			"iapmesh.decision=deny iapmesh.refusal=denied" + billing, false},
		{"PRIVATE", "private.example.net", nil, "HTTP", "http.request.method=_OTHER http.response.status_code=404 " +
			"iapmesh.decision=none iapmesh.refusal=unknown_host", false},
		{"GET", "down.example.com", nil, "GET /people", "http.request.method=GET http.response.status_code=502 " +
			"iapmesh.decision=allow iapmesh.refusal=upstream_unreachable iapmesh.upstream=http://127.0.0.1:1 " +
			"error.type=502 server.address=down.example.com http.route=/people iapmesh.route=down", true},
	}

	var answers []response
	for _, tc := range cases {
		answers = append(answers, mesh.do(mesh.request(tc.method, tc.host, "/people/private?private=1", tc.cookie)))
	}

	for i, tc := range cases {
		span := mesh.spanOf(answers[i].Response)
		want := map[string]string{"url.scheme": "https", "network.protocol.version": "1.1",
			"iapmesh.request_id": answers[i].Header.Get("X-Request-Id")}
		for pair := range strings.FieldsSeq(tc.want) {
			key, value, _ := strings.Cut(pair, "=")
			want[key] = value
		}
		if diff := cmp.Diff(want, span.Attributes); diff != "" {
			t.Errorf("%s %s: span attributes differ (-want +got):\n%s", tc.method, tc.host, diff)
		}
		if m := span.Message; m.Name != tc.name || m.Kind.String() != "SPAN_KIND_SERVER" ||
			(m.Status.GetCode().String() == "STATUS_CODE_ERROR") != tc.failed ||
			m.EndTimeUnixNano <= m.StartTimeUnixNano || strings.Contains(strings.ToLower(m.String()), "private") {
			t.Errorf("%s %s: span = %v, want a server span named %q with a duration, no private data and error status %v",
				tc.method, tc.host, m, tc.name, tc.failed)
		}
	}
}

func TestTraceIsContinuedOnlyForAuthenticatedCallers(t *testing.T) {
	t.Parallel()
	mesh := newTracedMesh(t, options{routes: strings.Replace(routesYAML, "allow: [{anyone: true}]",
		"identity_providers: [okta]\nallow: [{anyone: true}]", 1)})
	for i, cookie := range []*http.Cookie{mesh.ana(), nil, {Name: mesh.ana().Name, Value: "forged"}} {
		r := mesh.request(http.MethodGet, "open.example.com", "/", cookie)
		r.Header.Set("Traceparent", theirParent)
		r.Header.Set("Tracestate", "a=1")
		r.Header["X-Iapmesh-Relay"] = []string{"x", "traces"}
		res := mesh.do(r)

		got, span := res.echo(t).Headers, mesh.spanOf(res.Response)
		if !strings.HasPrefix(got.Get("Traceparent"), "00-"+span.Trace+"-"+span.ID+"-") {
			t.Errorf("case %d: the application got Traceparent %q, want the IDs of the span %v",
				i, got.Get("Traceparent"), span.Message)
		}
		if record := mesh.awaitRecords(audit.KindDecision, i+1)[i]; record.TraceID != span.Trace {
			t.Errorf("case %d: trace ID in the audit record = %q, want the span's %q", i, record.TraceID, span.Trace)
		}

		continued := span.Trace == theirTrace && span.Parent == theirSpan && got.Get("Tracestate") == "a=1"
		links := span.Message.Links
		linked := span.Trace != theirTrace && span.Parent == "" && got["Tracestate"] == nil && len(links) == 1 &&
			fmt.Sprintf("%x", links[0].TraceId) == theirTrace && links[0].TraceState == ""
		if i == 0 && !continued || i > 0 && !linked {
			t.Errorf("case %d: tracestate %q, span %v; want the caller's trace continued in case 0, and only linked in the others",
				i, got["Tracestate"], span.Message)
		}
	}
}

func TestServiceCallContinuesTrace(t *testing.T) {
	t.Parallel()
	const host = "shop.example.com"
	s := newServiceFixture(t, options{tracer: tracing.New(tracing.Config{OTLP: "http://127.0.0.1:1"}, tracing.Node{})})
	r := s.request(http.MethodGet, host, "/", nil)
	r.Header.Set("Authorization", "Bearer "+s.keyToken(host, s.now))
	r.Header.Set("Traceparent", theirParent)
	got := s.do(r).echo(t).Headers.Get("Traceparent")
	if !strings.Contains(got, theirTrace) || strings.Contains(got, theirSpan) || !strings.HasSuffix(got, "-01") {
		t.Errorf("the application got Traceparent %q, want the caller's sampled trace with a new span ID", got)
	}
}

func TestTraceContextIsForwardedWhenTracingIsOff(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	r := mesh.request(http.MethodGet, "open.example.com", "/", nil)
	r.Header.Set("Traceparent", theirParent)
	r.Header.Set("Tracestate", "a=1")

	got := mesh.do(r).echo(t).Headers
	if record := mesh.awaitRecords(audit.KindDecision, 1)[0]; got.Get("Traceparent") != theirParent ||
		got.Get("Tracestate") != "a=1" || record.TraceID != theirTrace {
		t.Errorf("the application got headers %v, and the audit record has trace %q; want the caller's trace context in both",
			got, record.TraceID)
	}
}

func TestForwardAuthRequestHasSpan(t *testing.T) {
	t.Parallel()
	mesh := newTracedMesh(t, options{routes: askRoutes, ingresses: "127.0.0.0/8"})
	res := mesh.forwardAuth(byParts("PUT", "billing.example.com", "/a"), mesh.ana(), map[string]string{"Traceparent": theirParent})
	if span := mesh.spanOf(res.Response); span.Parent != theirSpan || span.Message.Name != "PUT /" ||
		span.Attributes["iapmesh.route"] != "billing" || res.Header["Traceparent"] != nil {
		t.Errorf("response headers %v, span %v; want no Traceparent header, and a child span \"PUT /\" for the route billing",
			res.Header, span.Message)
	}
}

func TestWebSocketSpanEndsWhenConnectionCloses(t *testing.T) {
	t.Parallel()
	mesh := newTracedMesh(t, options{})
	c, res, err := websocket.Dial(t.Context(), mesh.server.URL+"/ws", &websocket.DialOptions{Host: "open.example.com"})
	if err != nil {
		t.Fatal(err)
	}

	mesh.spanOf(mesh.get("open.example.com", "/", nil).Response) // spans are sent in the order in which they end
	if spans := mesh.collector.Spans(); len(spans) != 1 {
		t.Errorf("exported spans while the WebSocket is open = %d, want only the 1 of the other request", len(spans))
	}

	_ = c.Close(websocket.StatusNormalClosure, "")
	if span := mesh.spanOf(res); span.Attributes["http.response.status_code"] != "101" {
		t.Errorf("span of the WebSocket = %v, want status code 101", span.Message)
	}
}
