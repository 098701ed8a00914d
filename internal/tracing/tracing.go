// Package tracing creates OpenTelemetry spans for requests and exports them to a collector using OTLP over
// HTTP.
//
// A request never waits for the collector: if the queue is full, its span is dropped and counted. A request's
// trace context (https://www.w3.org/TR/trace-context/) is honored only to the extent that its Caller is
// trusted, and clients can force sampling of only a fixed number of requests per second.
//
// Package proxy sets the attributes of the spans.
package tracing

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/resource"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	semconv "go.opentelemetry.io/otel/semconv/v1.43.0"
	"go.opentelemetry.io/otel/trace"
	"golang.org/x/time/rate"

	"github.com/iapmesh/iapmesh/internal/credential"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/receiver"
)

// Config is the tracing section of node.yaml.
type Config struct {
	// OTLP is the collector's URL, which usually ends in /v1/traces. If empty, tracing is disabled.
	OTLP        string                `yaml:"otlp"`
	SampleRatio float64               `yaml:"sample_ratio"` // fraction of requests to sample, from 0 to 1
	Token       credential.Credential `yaml:"token"`        // optional bearer token, read for each batch
	TLS         receiver.TLS          `yaml:"tls"`
}

// Validate reports all problems in the configuration. field is the path used as a prefix in errors.
func (c *Config) Validate(field string) error {
	errs := []error{receiver.ValidToken(field+".token", c.Token), c.TLS.Validate(field + ".tls")}
	switch {
	case strings.Contains(c.OTLP, "?"): // the exporter would drop the query
		errs = append(errs, diag.FieldError(field+".otlp", ": must have no query; for a secret, use token"))
	case c.OTLP != "":
		errs = append(errs, receiver.ValidURL(field+".otlp", c.OTLP))
	case c.transport() != receiver.Transport{}:
		errs = append(errs, diag.FieldError(field+".otlp", ": is required with token or tls"))
	}
	if !(c.SampleRatio >= 0 && c.SampleRatio <= 1) { // also rejects NaN
		errs = append(errs, diag.FieldError(field+".sample_ratio", " %v: must be from 0 to 1", c.SampleRatio))
	}
	return errors.Join(errs...)
}

// Check reports what this machine lacks for a valid configuration to work. It does not use the network.
func (c *Config) Check(field string) error { return c.transport().Check(field) }

func (c *Config) transport() receiver.Transport {
	return receiver.Transport{Token: c.Token, TLS: c.TLS}
}

// Node describes the node that creates the spans.
type Node struct {
	Name, Region, Version string
	Logger                *slog.Logger          // if nil, logs are discarded
	Registerer            prometheus.Registerer // if nil, no metrics are registered
}

// Tracer starts spans, and exports them while Run is running.
type Tracer struct {
	tracer trace.Tracer
	ratio  float64
	asked  *rate.Limiter // limits sampling that callers request
	queue  *queue
}

const (
	askedPerSecond = 100
	maxTraceState  = 512 // bytes; the size that W3C asks all systems to propagate
)

// New returns a Tracer. c must be valid and have an OTLP URL.
func New(c Config, n Node) *Tracer {
	q := newQueue(c, n)
	provider := sdk.NewTracerProvider(sdk.WithSampler(sampler{}), sdk.WithSpanProcessor(q),
		sdk.WithResource(resource.NewWithAttributes(semconv.SchemaURL, semconv.ServiceName("iapmesh"),
			semconv.ServiceVersion(n.Version), semconv.ServiceInstanceID(n.Name), semconv.CloudRegion(n.Region))))
	return &Tracer{
		tracer: provider.Tracer("github.com/iapmesh/iapmesh/node/proxy"), ratio: c.SampleRatio,
		asked: rate.NewLimiter(askedPerSecond, askedPerSecond), queue: q,
	}
}

// Run exports spans until ctx is done, and then briefly tries to flush the queue.
func (t *Tracer) Run(ctx context.Context) error { return t.queue.run(ctx) }

// Caller classifies the sender of a request, which determines how far its trace context is trusted.
type Caller int

const (
	// Anonymous is an unauthenticated client. Its request starts a new trace, which is sampled according to
	// SampleRatio. The span links to the trace that the caller specified.
	Anonymous Caller = iota
	// Authenticated is a user or a service. Its request continues the caller's trace. The request is sampled
	// according to SampleRatio, and also on the caller's request, up to 100 times per second across all
	// callers.
	Authenticated
	// OtherNode is another mesh node that has already applied these rules. Its sampling decision is honored.
	OtherNode
)

// Start starts the server span for a request with headers h. If the request is not sampled, the span only
// carries the trace context.
func (t *Tracer) Start(h http.Header, caller Caller, at time.Time) trace.Span {
	ctx := propagation.TraceContext{}.Extract(context.Background(), bounded(h))
	named := trace.SpanContextFromContext(ctx)
	sampled := rand.Float64() < t.ratio //nolint:gosec // not by the trace id, which the client chooses

	options := append(make([]trace.SpanStartOption, 0, 4), trace.WithSpanKind(trace.SpanKindServer),
		trace.WithTimestamp(at))
	switch {
	case !named.IsValid():
	case caller == OtherNode:
		sampled = named.IsSampled()
	case caller == Authenticated:
		sampled = sampled || named.IsSampled() && t.asked.Allow()
	default:
		ctx = context.Background()
		link := trace.Link{SpanContext: named.WithTraceState(trace.TraceState{})}
		options = append(options, trace.WithLinks(link))
	}

	if sampled {
		ctx = context.WithValue(ctx, sampledKey{}, true)
	}
	_, span := t.tracer.Start(ctx, "HTTP", options...)
	return span
}

// Inject replaces the trace context in a request's headers, making span the request's parent.
func Inject(span trace.Span, h http.Header) {
	delete(h, "Tracestate")
	propagation.TraceContext{}.Inject(trace.ContextWithSpan(context.Background(), span),
		propagation.HeaderCarrier(h))
}

// bounded is a propagation carrier for request headers that ignores oversized values.
type bounded http.Header

func (h bounded) Get(key string) string {
	lines := h["Traceparent"]
	if key == "tracestate" {
		lines = h["Tracestate"]
	} else if len(lines) > 1 {
		return ""
	}
	size := len(lines) - 1 // count the separating commas
	for _, line := range lines {
		size += len(line)
	}
	if size > maxTraceState {
		return ""
	}
	return strings.Join(lines, ",")
}

func (bounded) Set(string, string) {}
func (bounded) Keys() []string     { return nil }

type sampledKey struct{}

// sampler passes Start's sampling decision to the SDK.
type sampler struct{}

func (sampler) ShouldSample(p sdk.SamplingParameters) sdk.SamplingResult {
	result := sdk.SamplingResult{Tracestate: trace.SpanContextFromContext(p.ParentContext).TraceState()}
	if p.ParentContext.Value(sampledKey{}) != nil {
		result.Decision = sdk.RecordAndSample
	}
	return result
}

func (sampler) Description() string { return "iapmesh" }
