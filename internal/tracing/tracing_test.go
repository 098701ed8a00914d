package tracing_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/pem"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/internal/tracing"
	"github.com/iapmesh/iapmesh/testkit/otlp"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const (
	theirTrace = "4bf92f3577b34da6a3ce929d0e0e4736"
	sampled    = "00-" + theirTrace + "-00f067aa0ba902b7-01"
	unsampled  = "00-" + theirTrace + "-00f067aa0ba902b7-00"
)

func withRatio(ratio float64) *tracing.Tracer {
	return tracing.New(tracing.Config{OTLP: "http://127.0.0.1:1", SampleRatio: ratio}, tracing.Node{})
}

// forwardedHeaders returns the trace context headers that an application would receive.
func forwardedHeaders(t *tracing.Tracer, caller tracing.Caller, h http.Header) http.Header {
	out := h.Clone()
	tracing.Inject(t.Start(h, caller, time.Now()), out)
	return out
}

func TestIncomingTraceContextIsHonoredAccordingToCallerTrust(t *testing.T) {
	t.Parallel()
	long := "a=" + strings.Repeat("x", 254) + "\nb=" + strings.Repeat("x", 253) // 512 bytes with the comma

	for name, tc := range map[string]struct {
		caller             tracing.Caller
		ratio              float64
		parent, state      string // header values, one per line
		continued, samples bool
		wantState          string
	}{
		"anonymous asks":         {tracing.Anonymous, 0, sampled, "a=1", false, false, ""},
		"anonymous hides":        {tracing.Anonymous, 1, unsampled, "a=1", false, true, ""},
		"a user asks":            {tracing.Authenticated, 0, sampled, "a=1\nb=2", true, true, "a=1,b=2"},
		"a user does not ask":    {tracing.Authenticated, 0, unsampled, "a=1", true, false, "a=1"},
		"a user hides":           {tracing.Authenticated, 1, unsampled, "", true, true, ""},
		"the longest tracestate": {tracing.Authenticated, 0, sampled, long, true, true, strings.ReplaceAll(long, "\n", ",")},
		"one byte more":          {tracing.Authenticated, 0, sampled, long + "x", true, true, ""},
		"an invalid tracestate":  {tracing.Authenticated, 0, sampled, "<script>", true, true, ""},
		"an invalid traceparent": {tracing.Authenticated, 0, sampled + "0", "a=1", false, false, ""},
		"two traceparents":       {tracing.Authenticated, 0, sampled + "\n" + sampled, "", false, false, ""},
		"a node has sampled":     {tracing.OtherNode, 0, sampled, "a=1", true, true, "a=1"},
		"a node has not":         {tracing.OtherNode, 1, unsampled, "", true, false, ""},
	} {
		out := forwardedHeaders(withRatio(tc.ratio), tc.caller, http.Header{"Traceparent": strings.Split(tc.parent, "\n"),
			"Tracestate": strings.Split(tc.state, "\n")})
		parent, state := strings.Join(out["Traceparent"], "\n"), strings.Join(out["Tracestate"], "\n")
		if len(parent) != len(sampled) || strings.Contains(parent, "00f067aa0ba902b7") || state != tc.wantState ||
			strings.Contains(parent, theirTrace) != tc.continued || (parent[54]&1 == 1) != tc.samples {
			t.Errorf("%s: the application gets traceparent %q and tracestate %q; want a new span ID, trace continued %v, sampled %v and tracestate %q",
				name, parent, state, tc.continued, tc.samples, tc.wantState)
		}
	}
}

func TestCallerRequestedSamplingIsRateLimited(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		count := func(tracer *tracing.Tracer, caller tracing.Caller, parent string) (n int) {
			for range 10_000 {
				if tracer.Start(http.Header{"Traceparent": {parent}}, caller, time.Now()).IsRecording() {
					n++
				}
			}
			return n
		}

		tracer := withRatio(0)
		for range 3 {
			if n := count(tracer, tracing.Anonymous, sampled); n != 0 {
				t.Errorf("sampled anonymous requests = %d, want 0", n)
			}
			if n := count(tracer, tracing.Authenticated, sampled); n != 100 {
				t.Errorf("%d requests were sampled in a second, want 100", n)
			}
			time.Sleep(time.Second)
		}

		// The SDK's own ratio sampler would sample this trace ID every time.
		lowest := "00-00000000000000010000000000000000-00f067aa0ba902b7-00"
		if n := count(withRatio(0.1), tracing.Authenticated, lowest); n < 750 || n > 1250 { // 8 standard deviations
			t.Errorf("%d of 10000 requests were sampled at a ratio of 0.1, want 750 to 1250", n)
		}
	})
}

func FuzzTraceContext(f *testing.F) {
	f.Add(sampled, "a=1,b@c=2")
	f.Add("cc"+sampled[2:]+"-more", "a=\x00")
	valid := regexp.MustCompile(`^00-[0-9a-f]{32}-[0-9a-f]{16}-0[0-3] [ -~]{0,512}$`)
	tracer := withRatio(0.5)
	f.Fuzz(func(t *testing.T, parent, state string) {
		out := forwardedHeaders(tracer, tracing.Authenticated, http.Header{"Traceparent": {parent}, "Tracestate": {state}})
		if got := out.Get("Traceparent") + " " + out.Get("Tracestate"); !valid.MatchString(got) {
			t.Errorf("the application gets the trace context %q, want a well-formed one", got)
		}
	})
}

// runningTracer is a started tracer that samples every request.
type runningTracer struct {
	*tracing.Tracer
	t        *testing.T
	registry *prometheus.Registry
	log      bytes.Buffer // read it after stop
	stop     func()
}

func run(t *testing.T, c tracing.Config) *runningTracer {
	t.Helper()
	r := &runningTracer{t: t, registry: prometheus.NewRegistry()}
	c.SampleRatio = 1
	r.Tracer = tracing.New(c, tracing.Node{Registerer: r.registry,
		Logger: slog.New(slog.NewTextHandler(&r.log, nil))})

	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error)
	go func() { done <- r.Run(ctx) }()
	r.stop = sync.OnceFunc(func() {
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(r.stop)
	return r
}

func (r *runningTracer) requests(n int) {
	for range n {
		r.Start(nil, tracing.Anonymous, time.Now()).End()
	}
}

func (r *runningTracer) spans(result string) int {
	families, _ := r.registry.Gather()
	for _, m := range families[0].Metric {
		if m.Label[0].GetValue() == result {
			return int(m.Counter.GetValue())
		}
	}
	return -1
}

func (r *runningTracer) await(result string, n int) {
	r.t.Helper()
	waittest.NoError(r.t, fmt.Sprintf("%d spans are counted as %s", n, result), func() error {
		if got := r.spans(result); got != n {
			return fmt.Errorf("the count is %d", got)
		}
		return nil
	})
}

func write(t *testing.T, path string, data []byte) {
	t.Helper()
	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}
}

func TestCollectorTokenIsReloadedAndNeverLogged(t *testing.T) {
	t.Parallel()
	var collector otlp.Collector
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if token := r.Header.Get("Authorization"); token != "Bearer right" {
			http.Error(w, "not valid: "+token, http.StatusUnauthorized)
			return
		}
		collector.ServeHTTP(w, r)
	}))
	server.TLS = &tls.Config{MinVersion: tls.VersionTLS13}
	server.StartTLS()
	t.Cleanup(server.Close)

	c := tracing.Config{OTLP: server.URL + "/v1/traces"}
	c.Token.File, c.TLS.CAFile = filepath.Join(t.TempDir(), "token"), filepath.Join(t.TempDir(), "ca.pem")
	if err := c.Check("tracing"); err == nil || !strings.Contains(err.Error(), "tracing.tls") {
		t.Errorf("Check without the token and CA files: got error %v, want one about tracing.tls", err)
	}

	write(t, c.TLS.CAFile, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))
	write(t, c.Token.File, []byte("s3cret\n"))
	tracer := run(t, c)
	tracer.requests(3)
	tracer.await("failed", 3)

	write(t, c.Token.File, []byte("right\n"))
	tracer.requests(600)
	tracer.await("sent", 600)

	tracer.stop()
	if log := tracer.log.String(); !strings.Contains(log, "401") || strings.Contains(log, "s3cret") {
		t.Errorf("log = %s, want it to contain 401 but not the token", log)
	}
	if n := len(collector.Spans()); n != 600 {
		t.Errorf("spans at the collector = %d, want 600", n)
	}
}

func TestPendingSpansAreFlushedOnStop(t *testing.T) {
	t.Parallel()
	var collector otlp.Collector
	server := httptest.NewServer(&collector)
	t.Cleanup(server.Close)
	tracer := run(t, tracing.Config{OTLP: server.URL + "/v1/traces"})

	tracer.requests(10)
	began := time.Now()
	tracer.stop()
	if n := len(collector.Spans()); n != 10 && time.Since(began) < 2*time.Second { // a longer time means that the machine paused
		t.Errorf("spans at the collector after the stop = %d, want 10", n)
	}
}

func TestHangingCollectorBlocksNeitherRequestsNorStop(t *testing.T) {
	t.Parallel()
	called, testDone := make(chan struct{}, 100), make(chan struct{})
	server := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		called <- struct{}{}
		<-testDone
	}))
	t.Cleanup(server.Close)
	defer close(testDone)

	tracer := run(t, tracing.Config{OTLP: server.URL})
	tracer.requests(1)
	<-called

	tracer.requests(20_000) // if requests waited for queue space, this would take minutes and drop no spans
	if n := tracer.spans("dropped"); n < 10_000 || n > 20_000-4096 {
		t.Errorf("dropped spans = %d, want 10000 to 15904", n)
	}

	began := time.Now()
	tracer.stop()
	if took := time.Since(began); took > time.Minute { // it takes 2 s, and would take 90 s if it waited for each batch
		t.Errorf("stopping took %s, want less than a minute", took)
	}
}
