package tracing

import (
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracehttp"
	sdk "go.opentelemetry.io/otel/sdk/trace"

	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/receiver"
)

const (
	maxWaiting = 4096 // maximum number of queued spans
	maxBatch   = 512
	sendEvery  = time.Second
	sendWait   = 10 * time.Second // timeout for one batch, including retries
	stopWait   = 2 * time.Second  // timeout for flushing the queue at shutdown
)

// queue buffers spans until they are sent. It replaces the SDK's BatchSpanProcessor, which does not report
// how many spans it drops and writes its errors to the process-wide log.
type queue struct {
	config                Config
	logger                *slog.Logger
	waiting               chan sdk.ReadOnlySpan
	sent, failed, dropped prometheus.Counter
}

func newQueue(c Config, n Node) *queue {
	spans := promauto.With(n.Registerer).NewCounterVec(prometheus.CounterOpts{
		Name: "iapmesh_trace_spans_total",
		Help: "Spans of sampled requests, by result: sent, failed (the collector did not take the whole batch), " +
			"dropped (too many were waiting).",
	}, []string{"result"})
	fallback.Logger(&n.Logger)
	return &queue{
		config: c, logger: n.Logger, waiting: make(chan sdk.ReadOnlySpan, maxWaiting),
		sent: spans.WithLabelValues("sent"), failed: spans.WithLabelValues("failed"),
		dropped: spans.WithLabelValues("dropped"),
	}
}

// OnEnd queues a sampled span. It runs on the request's goroutine, so it drops the span if the queue is full.
func (q *queue) OnEnd(s sdk.ReadOnlySpan) {
	select {
	case q.waiting <- s:
	default:
		q.dropped.Inc()
	}
}

func (*queue) OnStart(context.Context, sdk.ReadWriteSpan) {}
func (*queue) ForceFlush(context.Context) error           { return nil }
func (*queue) Shutdown(context.Context) error             { return nil }

func (q *queue) run(ctx context.Context) error {
	sending, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(stopWait, stop) })()

	exporter, err := otlptracehttp.New(sending, otlptracehttp.WithEndpointURL(q.config.OTLP),
		otlptracehttp.WithHTTPClient(&http.Client{Transport: withoutErrorText{q.config.transport()},
			CheckRedirect: receiver.NoRedirect}),
		otlptracehttp.WithTLSClientConfig(nil), // ignore the environment; the transport configures TLS
		otlptracehttp.WithRetry(otlptracehttp.RetryConfig{Enabled: true, InitialInterval: time.Second,
			MaxInterval: sendWait, MaxElapsedTime: sendWait}))
	if err != nil {
		return fmt.Errorf("create the exporter: %w", err)
	}

	ticker := time.NewTicker(sendEvery)
	defer ticker.Stop()

	var batch []sdk.ReadOnlySpan
	for ctx.Err() == nil || len(q.waiting)+len(batch) > 0 && sending.Err() == nil {
		select {
		case s := <-q.waiting:
			if batch = append(batch, s); len(batch) < maxBatch {
				continue
			}
		case <-ticker.C:
		case <-ctx.Done():
			if len(q.waiting) > 0 {
				continue
			}
		}
		q.send(sending, exporter, batch)
		batch = nil
	}
	return nil
}

func (q *queue) send(ctx context.Context, to sdk.SpanExporter, batch []sdk.ReadOnlySpan) {
	if len(batch) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, sendWait)
	defer cancel()
	if err := to.ExportSpans(ctx, batch); err != nil {
		q.failed.Add(float64(len(batch)))
		q.logger.Warn("the trace collector did not accept all spans; requests are not affected",
			"spans", len(batch), "error", fmt.Sprintf("%.400s", err))
		return
	}
	q.sent.Add(float64(len(batch)))
}

// withoutErrorText drops the body of an error response, so that the exporter does not log it. The body may
// echo the bearer token.
type withoutErrorText struct{ http.RoundTripper }

func (t withoutErrorText) RoundTrip(r *http.Request) (*http.Response, error) {
	res, err := t.RoundTripper.RoundTrip(r)
	if err == nil && res.StatusCode >= http.StatusMultipleChoices {
		res.Body.Close()
		res.Body = http.NoBody
	}
	return res, err
}
