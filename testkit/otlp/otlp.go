// Package otlp is a trace collector for tests. It accepts OTLP over HTTP, decodes it with OpenTelemetry's own
// message types, and keeps the spans in memory.
package otlp

import (
	"encoding/hex"
	"io"
	"net/http"
	"slices"
	"strconv"
	"sync"

	collector "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	common "go.opentelemetry.io/proto/otlp/common/v1"
	trace "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/protobuf/proto"
)

// Span is a received span. IDs are hex-encoded, and attribute values are converted to strings.
type Span struct {
	Trace, ID, Parent    string
	Resource, Attributes map[string]string
	Message              *trace.Span
}

// Collector is an http.Handler that collects spans. The zero value is ready to use.
type Collector struct {
	mu    sync.Mutex
	spans []Span
}

func (c *Collector) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var request collector.ExportTraceServiceRequest
	body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, 4<<20))
	if err != nil || r.Method != http.MethodPost || r.URL.Path != "/v1/traces" ||
		r.Header.Get("Content-Type") != "application/x-protobuf" || proto.Unmarshal(body, &request) != nil {
		http.Error(w, "this is not an export of traces", http.StatusBadRequest)
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	for _, from := range request.ResourceSpans {
		for _, scope := range from.ScopeSpans {
			for _, s := range scope.Spans {
				c.spans = append(c.spans, Span{
					Trace: hex.EncodeToString(s.TraceId), ID: hex.EncodeToString(s.SpanId),
					Parent: hex.EncodeToString(s.ParentSpanId), Message: s,
					Resource: texts(from.Resource.GetAttributes()), Attributes: texts(s.Attributes),
				})
			}
		}
	}
	w.Header().Set("Content-Type", "application/x-protobuf")
}

func texts(attributes []*common.KeyValue) map[string]string {
	out := map[string]string{}
	for _, a := range attributes {
		out[a.Key] = a.Value.GetStringValue()
		if n, ok := a.Value.GetValue().(*common.AnyValue_IntValue); ok {
			out[a.Key] = strconv.FormatInt(n.IntValue, 10)
		}
	}
	return out
}

// Spans returns all spans received so far.
func (c *Collector) Spans() []Span {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.spans)
}

// Find returns the first span that matches.
func (c *Collector) Find(match func(Span) bool) (Span, bool) {
	for _, s := range c.Spans() {
		if match(s) {
			return s, true
		}
	}
	return Span{}, false
}
