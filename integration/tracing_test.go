package integration_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"testing"

	"go.opentelemetry.io/contrib/instrumentation/net/http/otelhttp"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracehttp"
	"go.opentelemetry.io/otel/propagation"
	sdk "go.opentelemetry.io/otel/sdk/trace"

	"github.com/iapmesh/iapmesh/internal/tracing"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/otlp"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

// startTracedApp starts an application that uses OpenTelemetry's standard HTTP handler and defaults. It
// responds with the trace context that it received.
func startTracedApp(t *testing.T, collector string) (url string) {
	t.Helper()
	exporter, err := otlptracehttp.New(t.Context(), otlptracehttp.WithEndpointURL(collector))
	if err != nil {
		t.Fatal(err)
	}

	app := httptest.NewServer(otelhttp.NewHandler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.WriteString(w, r.Header.Get("Traceparent")+r.Header.Get("Tracestate"))
	}), "billing", otelhttp.WithTracerProvider(sdk.NewTracerProvider(sdk.WithSyncer(exporter))),
		otelhttp.WithPropagators(propagation.TraceContext{})))
	t.Cleanup(app.Close)
	return app.URL
}

// anonymousGet sends a request without a session, and returns the response body.
func anonymousGet(t *testing.T, mesh *nodetest.Mesh, at *nodetest.Region, h http.Header) string {
	t.Helper()
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(mesh.CertPEM())
	client := http.Client{Transport: &http.Transport{
		TLSClientConfig: &tls.Config{RootCAs: roots}, DisableKeepAlives: true,
		DialContext: func(ctx context.Context, network, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, network, at.Config().Listen.Proxy)
		},
	}}

	r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, at.URL(nodetest.FinanceHost, "/shop"), nil)
	if err != nil {
		t.Fatal(err)
	}
	r.Header = h

	var body []byte
	mesh.Eventually("the application answers", func() bool {
		res, err := client.Do(r)
		if err != nil {
			return false
		}
		defer res.Body.Close()
		body, err = io.ReadAll(res.Body)
		return err == nil && res.StatusCode == http.StatusOK
	})
	return string(body)
}

func TestTraceIncludesSpansFromProxiesAndApplication(t *testing.T) {
	t.Parallel()
	var collector otlp.Collector
	server := httptest.NewServer(&collector)
	t.Cleanup(server.Close)
	to := server.URL + "/v1/traces"
	mesh := nodetest.Start(t, "eu-west") // tracing is off on this first node
	near := mesh.AddNodeWith("ap-south", nodetest.NodeOptions{Tracing: tracing.Config{OTLP: to, SampleRatio: 1}})
	far := mesh.AddNodeWith("us-east", nodetest.NodeOptions{Tracing: tracing.Config{OTLP: to}})

	app := startTracedApp(t, to)
	route := func(name, region, allow string) string {
		return "---\nkind: Route\nname: " + name + "\nhosts: [" + nodetest.FinanceHost + "]\npath: /" + name +
			"\nupstreams: [{url: " + app + ", region: " + region + "}]\nidentity_providers: [dev]\nallow: [{" +
			allow + ": true}]\n"
	}

	mesh.Apply(mesh.Configuration() + route("near", near.Name, "authenticated") +
		route("far", far.Name, "authenticated") + route("shop", far.Name, "anyone"))
	ana := near.SignIn("ana@example.com")
	ana.Visit(near, nodetest.FinanceHost, "/near").Body.Close()

	find := func(what string, match func(otlp.Span) bool) (span otlp.Span) {
		t.Helper()
		mesh.Eventually("the collector has the span of "+what, func() (found bool) {
			span, found = collector.Find(match)
			return found
		})
		return span
	}
	childOf := func(parent otlp.Span) otlp.Span {
		t.Helper()
		return find("a child", func(s otlp.Span) bool { return s.Trace == parent.Trace && s.Parent == parent.ID })
	}
	for path, nodes := range map[string][]*nodetest.Region{"/near": {near}, "/far": {near, far}} {
		res := ana.Get(near, nodetest.FinanceHost, path)
		res.Body.Close()
		id := res.Header.Get("X-Request-Id")
		span := find(path, func(s otlp.Span) bool { return s.Attributes["iapmesh.request_id"] == id && s.Parent == "" })

		for _, n := range nodes {
			if span.Resource["service.name"] != "iapmesh" || span.Resource["cloud.region"] != n.Name ||
				span.Resource["service.instance.id"] != n.Config().Name || span.Attributes["http.route"] != path ||
				span.Attributes["iapmesh.request_id"] != id || span.Attributes["iapmesh.decision"] != "allow" {
				t.Errorf("%s: want the span of the node %s, got the span %v with the resource %v",
					path, n.Name, span.Message, span.Resource)
			}
			span = childOf(span)
		}
		if span.Attributes["url.path"] != path || span.Resource["service.name"] == "iapmesh" {
			t.Errorf("%s: want the span of the application, got %v", path, span.Message)
		}

		mesh.Eventually("each node's audit record has the trace ID", func() bool {
			n := 0
			for _, r := range mesh.Records(&iapmeshv1.QueryRequest{RequestId: id, Kind: "decision"}) {
				if scenario.Decode(t, r).TraceID == span.Trace {
					n++
				}
			}
			return n == len(nodes)
		})
	}

	// A node with tracing off forwards an anonymous client's trace headers. The next node must not trust them
	// as if they came from that node.
	const clientTraceID = "4bf92f3577b34da6a3ce929d0e0e4736"
	hostile := http.Header{"Traceparent": {"00-" + clientTraceID + "-00f067aa0ba902b7-01"}, "Tracestate": {"a=1"},
		"X-Iapmesh-Relay": {"x", "traces"}}
	if got := anonymousGet(t, mesh, mesh.In("eu-west"), hostile); strings.Contains(got, clientTraceID) ||
		!regexp.MustCompile(`^00-.{49}-0[02]$`).MatchString(got) {
		t.Errorf("trace context at the application = %q, want a new trace that is not sampled", got)
	}

	server.Close()
	mesh.Eventually("users are served without the collector, and a metric counts the lost spans", func() bool {
		near.Serves(ana, http.StatusOK)
		return regexp.MustCompile(`iapmesh_trace_spans_total{result="failed"} [1-9]`).MatchString(near.Metrics())
	})
}
