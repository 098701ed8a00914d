package integration_test

import (
	"bytes"
	"context"
	"encoding/gob"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"runtime"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// BenchmarkLeaderOutage compares the CPU time of a proxy with 8,000 open streams in two states: with a
// leader and no renewal due, and without a quorum and with all renewals due. Each stream carries one
// keep-alive comment every 15 seconds, as the HTML standard suggests for server-sent events. The proxy runs
// in its own process. Run the benchmark with -benchtime=1x.
//
// The budget for the outage is twice the normal CPU time.
func BenchmarkLeaderOutage(b *testing.B) {
	const (
		browsers, streamsEach = 100, 80
		keepAliveEvery        = 15 * time.Second
		window                = 2 * keepAliveEvery // a stream retries its renewal at most once in this time
	)
	if os.Getenv(measuredProxyEnv) != "" {
		runMeasuredProxy(b)
		return
	}

	mesh := nodetest.Start(b, "eu", "us", "ap")
	mesh.AwaitVoters()
	var open atomic.Int64
	app := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		open.Add(1)
		defer open.Add(-1)

		w.Header().Set("Content-Type", "text/event-stream")
		for r.Context().Err() == nil {
			fmt.Fprint(w, ":\n\n")
			http.NewResponseController(w).Flush()
			select {
			case <-r.Context().Done():
			case <-time.After(keepAliveEvery):
			}
		}
	}))
	b.Cleanup(app.Close)
	mesh.Apply(fmt.Sprintf("{kind: Route, name: events, hosts: [%s], path: /events, identity_providers: [dev], "+
		"upstreams: [{url: %q}], allow: [{authenticated: true}]}", nodetest.EchoHost, app.URL))

	proxy := mesh.NewNode("edge", "proxy")
	config := proxy.Config()
	config.Join = node.Join{Addresses: []string{mesh.In("eu").API()},
		Key: node.Credential{File: mesh.IssueKey("edge", nil).File}}
	measure := startMeasuredProxy(b, config)
	proxy.AwaitReady()

	var opening errgroup.Group
	opening.SetLimit(50)
	for range browsers {
		opening.Go(func() error { return openRenewingStreams(b.Context(), mesh, proxy, streamsEach) })
	}
	if err := opening.Wait(); err != nil {
		b.Fatal(err)
	}

	normal := measure(0, window)
	b.Logf("CPU use of the proxy with a leader: %.4f cores", normal)

	mesh.In("us").Stop()
	mesh.In("ap").Stop()
	// The tokens last an hour. After 50 minutes, the proxy also has to extend each of them offline.
	const age = 50 * time.Minute
	mesh.Drift(age)
	outage := measure(age, window)
	b.Logf("CPU use of the proxy without a leader: %.4f cores", outage)

	if got := open.Load(); got != browsers*streamsEach {
		b.Fatalf("%d streams are open, want %d", got, browsers*streamsEach)
	}
	b.ReportMetric(normal, "normal-cores")
	b.ReportMetric(outage, "outage-cores")
	b.ReportMetric(outage/normal, "ratio")
	if outage > 2*normal {
		b.Errorf("the proxy uses %.3f cores in an outage and %.3f normally, want at most twice", outage, normal)
	}
}

// openRenewingStreams signs in, and opens streams that each have a different renewal secret. The proxy then
// renews each one separately, as if they belonged to different users. Only a leader could tell the difference.
func openRenewingStreams(ctx context.Context, mesh *nodetest.Mesh, proxy *nodetest.Region, streams int) error {
	browser, home := mesh.Browser(), proxy.URL(nodetest.EchoHost, "/whoami")
	if _, err := browser.SignIn(ctx, home, "ana@example.com", mesh.Password("ana@example.com")); err != nil {
		return err
	}
	token, hasToken := browser.Cookie(home, session.CookieName)
	renewal, hasRenewal := browser.Cookie(home, session.RenewalCookie)
	if !hasToken || !hasRenewal {
		return fmt.Errorf("the sign-in at %s has set no cookies", home)
	}

	for i := range streams {
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, proxy.URL(nodetest.EchoHost, "/events"), nil)
		if err != nil {
			return err
		}
		req.Header.Set("Accept", "text/event-stream")
		req.AddCookie(token)
		req.AddCookie(&http.Cookie{Name: renewal.Name, Value: fmt.Sprint(renewal.Value, i)})

		resp, err := browser.Client.Transport.RoundTrip(req) // the body stays open until ctx ends
		if err != nil {
			return err
		}
		if resp.StatusCode != http.StatusOK {
			return fmt.Errorf("open a stream: %s", resp.Status)
		}
	}
	return nil
}

// measuredProxyEnv makes the benchmark run only the proxy. It names the file with the proxy's configuration.
const measuredProxyEnv = "IAPMESH_MEASURED_PROXY"

// startMeasuredProxy runs a node in a child process. The function that it returns sets that node's clock
// ahead, and measures how many cores the node uses.
func startMeasuredProxy(b *testing.B, config node.Config) func(ahead, window time.Duration) float64 {
	check := func(err error) {
		if err != nil {
			b.Fatal(err)
		}
	}

	var encoded bytes.Buffer
	file := b.TempDir() + "/config"
	check(gob.NewEncoder(&encoded).Encode(config))
	check(os.WriteFile(file, encoded.Bytes(), 0o600))

	child := exec.CommandContext(b.Context(), os.Args[0], "-test.run=^$", "-test.bench=^"+b.Name()+"$",
		"-test.benchtime=1x")
	child.Env, child.Stderr = append(os.Environ(), measuredProxyEnv+"="+file), os.Stderr
	requests, err := child.StdinPipe()
	check(err)
	results, resultWriter, err := os.Pipe()
	check(err)
	child.ExtraFiles = []*os.File{resultWriter}
	check(child.Start())
	resultWriter.Close()
	b.Cleanup(func() { child.Wait() })

	return func(ahead, window time.Duration) (cores float64) {
		fmt.Fprintln(requests, int64(ahead), int64(window))
		_, err := fmt.Fscanln(results, &cores)
		check(err)
		return cores
	}
}

// runMeasuredProxy is the child process of startMeasuredProxy.
func runMeasuredProxy(b *testing.B) {
	var config node.Config
	encoded, err := os.ReadFile(os.Getenv(measuredProxyEnv))
	if err == nil {
		err = gob.NewDecoder(bytes.NewReader(encoded)).Decode(&config)
	}
	if err != nil {
		b.Fatal(err)
	}

	var offset atomic.Int64
	n, err := node.NewIn(b.Context(), config, node.Env{
		Logger: slog.New(slog.NewJSONHandler(io.Discard, nil)), //nolint:sloglint // log lines must cost CPU time
		Now:    func() time.Time { return time.Now().Add(time.Duration(offset.Load())) },
	})
	if err != nil {
		b.Fatal(err)
	}
	go n.Run(b.Context())

	cpu := func() float64 {
		var u syscall.Rusage
		syscall.Getrusage(syscall.RUSAGE_SELF, &u)
		return time.Duration(u.Utime.Nano() + u.Stime.Nano()).Seconds()
	}
	results := os.NewFile(3, "results")
	for {
		var ahead, window time.Duration
		if _, err := fmt.Scanln(&ahead, &window); err != nil {
			return
		}

		runtime.GC()
		<-time.After(3 * time.Second) // wait until the audit records are shipped, or the leader has lost its lease
		before := cpu()
		offset.Store(int64(ahead))
		<-time.After(window)
		fmt.Fprintln(results, (cpu()-before)/window.Seconds())
	}
}
