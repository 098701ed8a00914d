package proxy

import (
	"cmp"
	"net/http"
	"strconv"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	semconv "go.opentelemetry.io/otel/semconv/v1.43.0"
	"go.opentelemetry.io/otel/trace"

	"github.com/iapmesh/iapmesh/internal/tracing"
	"github.com/iapmesh/iapmesh/node/resource/target"
)

// traced reports whether tracing is enabled, and if so ensures that x.span is set. The span is created on
// first use, because its trace depends on who sent the request. Its start time is still the start of the
// request.
func (x *exchange) traced() bool {
	if x.span == nil && x.p.cfg.Tracer != nil {
		caller := tracing.Anonymous
		switch {
		case x.sender.traces:
			caller = tracing.OtherNode
		case x.req.Caller.Session != nil:
			caller = tracing.Authenticated
		}
		x.span = x.p.cfg.Tracer.Start(x.in.Header, caller, x.started)
	}
	return x.span != nil
}

// passTrace injects the span into the outgoing headers h as the parent span. It reports whether tracing is
// enabled.
func (x *exchange) passTrace(h http.Header) bool {
	if !x.traced() {
		return false
	}
	tracing.Inject(x.span, h)
	return true
}

// traceID returns the trace ID that the application receives, or "" if there is none.
func (x *exchange) traceID() string {
	if x.traced() {
		return x.span.SpanContext().TraceID().String()
	}
	parent := x.in.Header.Get("Traceparent")
	if len(parent) != 55 || parent[2] != '-' || parent[35] != '-' || parent[52] != '-' {
		return ""
	}
	id := parent[3:35]
	for i := range len(id) {
		if !target.HexDigit(id[i]) {
			return ""
		}
	}
	return id
}

// endSpan sets the span's attributes according to
// https://opentelemetry.io/docs/specs/semconv/http/http-spans/#http-server and ends the span. More people can
// read traces than the audit log, so a span omits the path, query, headers, user and client address. Its
// request ID leads to the audit record.
func (x *exchange) endSpan(now time.Time) {
	if !x.traced() || !x.span.IsRecording() {
		return
	}

	name, method := "HTTP", "_OTHER"
	switch x.req.Method {
	case http.MethodGet, http.MethodHead, http.MethodPost, http.MethodPut, http.MethodPatch, http.MethodDelete,
		http.MethodOptions, http.MethodConnect, http.MethodTrace:
		name, method = x.req.Method, x.req.Method
	}

	version := strconv.Itoa(x.in.ProtoMajor)
	if x.in.ProtoMajor == 1 {
		version += "." + strconv.Itoa(x.in.ProtoMinor)
	}

	all := append(make([]attribute.KeyValue, 0, 12),
		semconv.HTTPRequestMethodKey.String(method), semconv.URLScheme("https"),
		attribute.String("iapmesh.request_id", x.req.ID), attribute.String("iapmesh.decision", x.decision()))
	// Only a direct request shows the client's HTTP version. An ingress or a relaying node uses its own.
	if !x.isAuthCheck() && x.req.Caller.Via == nil {
		all = append(all, semconv.NetworkProtocolVersion(version))
	}

	if x.route != nil {
		path := cmp.Or(x.req.Route.Path, "/")
		name += " " + path
		all = append(all, semconv.ServerAddress(x.req.Host), semconv.HTTPRoute(path),
			attribute.String("iapmesh.route", x.req.Route.Name))
	}
	if x.upstream != nil && x.permit != nil {
		all = append(all, attribute.String("iapmesh.upstream", x.upstream.Name))
	}
	if x.refusal != "" {
		all = append(all, attribute.String("iapmesh.refusal", x.refusal))
	}

	if x.w.status != 0 { // zero means that the client disconnected
		all = append(all, semconv.HTTPResponseStatusCode(x.w.status))
	}
	if x.w.status >= http.StatusInternalServerError {
		all = append(all, semconv.ErrorTypeKey.String(strconv.Itoa(x.w.status)))
		x.span.SetStatus(codes.Error, "")
	}

	x.span.SetName(name)
	x.span.SetAttributes(all...)
	x.span.End(trace.WithTimestamp(now))
}
