package bench_test

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"
)

// pagePath is the path of a response that is as large as a typical page.
const pagePath = "/bench/20000"

// browserHeaders are the headers of a navigation in Chrome, with the cookies of a typical application.
var browserHeaders = http.Header{
	"Accept": {"text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,image/webp,image/apng,*/*;q=0.8," +
		"application/signed-exchange;v=b3;q=0.7"},
	"Accept-Encoding":           {"gzip, deflate, br, zstd"},
	"Accept-Language":           {"en-US,en;q=0.9"},
	"Cookie":                    {"application=" + strings.Repeat("c", 400)},
	"Priority":                  {"u=0, i"},
	"Sec-Ch-Ua":                 {`"Chromium";v="140", "Not=A?Brand";v="24", "Google Chrome";v="140"`},
	"Sec-Ch-Ua-Mobile":          {"?0"},
	"Sec-Ch-Ua-Platform":        {`"macOS"`},
	"Sec-Fetch-Dest":            {"document"},
	"Sec-Fetch-Mode":            {"navigate"},
	"Sec-Fetch-Site":            {"same-origin"},
	"Sec-Fetch-User":            {"?1"},
	"Upgrade-Insecure-Requests": {"1"},
	"User-Agent": {"Mozilla/5.0 (Macintosh; Intel Mac OS X 10_15_7) AppleWebKit/537.36 (KHTML, like Gecko) " +
		"Chrome/140.0.0.0 Safari/537.36"},
}

// browsers is the number of connections of each kind.
const browsers = 1000

// browserRows are the kinds of connection, in the order of the report.
var browserRows = []string{"HTTP/1.1", "HTTP/1.1 with an event stream", "WebSocket",
	"HTTP/2", "HTTP/2, busy proxy", "HTTP/2 with an event stream"}

// measureMemory reports each peer's memory per connection of a browser, as the growth of RssAnon.
func measureMemory(t *testing.T, table io.Writer, peers []*peer) {
	kB := map[string]map[string]float64{} // by peer and row
	fmt.Fprint(table, "\tKB each (× old)\t")
	for _, p := range peers {
		t.Run(p.name, func(t *testing.T) { kB[p.name] = p.memoryPerBrowser(t) })
		fmt.Fprintf(table, "%s\t", p.name)
	}
	fmt.Fprintln(table)

	for _, row := range browserRows {
		fmt.Fprintf(table, "memory\t%s\t", row)
		for _, p := range peers {
			own, measured := kB[p.name][row]
			if measured {
				fmt.Fprintf(table, "%.1f", own)
			}
			if old, ok := kB["old"][row]; ok && measured && p.node {
				fmt.Fprintf(table, " (%.2f)", own/old)
			}
			fmt.Fprint(table, "\t")
		}
		fmt.Fprintln(table)
	}
}

// memoryPerBrowser returns the kB for each of browserRows. Connections stay open until the test ends, so that the
// peer cannot reuse their memory.
func (p *peer) memoryPerBrowser(t *testing.T) map[string]float64 {
	kB := map[string]float64{}
	var transports [browsers]*http.Transport
	request := func(path string) {
		forEachBrowser(t, func(i int) error { return p.browse(t, transports[i], path) })
	}
	connect := func(http2 bool) {
		for i := range transports {
			transports[i] = p.browserTransport(t, http2)
		}
		request(pagePath)
	}
	grown := func(row string, before, after float64) float64 {
		kB[row] = (after - before) / browsers
		return after
	}

	busy, idle := p.busyMemory(t, func() {}), p.idleMemory(t)
	if !p.onlyHTTP1 {
		connect(true)
		grown("HTTP/2", idle, p.idleMemory(t))
		grown("HTTP/2, busy proxy", busy, p.busyMemory(t, func() { request("/bench/64") }))
		request(eventsPath)
		idle = grown("HTTP/2 with an event stream", idle, p.idleMemory(t))
	}

	connect(false)
	grown("HTTP/1.1", idle, p.idleMemory(t))
	request(eventsPath)
	idle = grown("HTTP/1.1 with an event stream", idle, p.idleMemory(t))

	forEachBrowser(t, func(int) error { return p.openWebSocket(t) })
	grown("WebSocket", idle, p.idleMemory(t))
	return kB
}

func forEachBrowser(t *testing.T, open func(i int) error) {
	var wg sync.WaitGroup
	for part := range 8 {
		wg.Go(func() {
			for i := part; i < browsers; i += 8 {
				if err := open(i); err != nil {
					t.Errorf("open a connection: %v", err)
					return
				}
			}
		})
	}
	wg.Wait()

	if t.Failed() {
		t.FailNow()
	}
}

// idleMemory returns the peer's memory without garbage. A node releases its garbage after ten idle seconds in a
// row, which its periodic work for open streams can postpone.
func (p *peer) idleMemory(t *testing.T) float64 {
	if !p.node {
		return p.sum(t, processMemory)
	}

	earliest := time.Now().Add(9 * time.Second)
	for range 8 {
		<-time.After(15 * time.Second) // a scrape may itself count as work
		kB := p.sum(t, processMemory)
		if readCounter(t, scrape(t, p.ops), "go_memstats_last_gc_time_seconds") > float64(earliest.Unix()) {
			return kB
		}
	}
	t.Fatalf("%s did not release its garbage within two minutes", p.name)
	return 0
}

// busyMemory returns the peer's peak memory under load. A node's load lasts for a whole cycle of the garbage
// collector, at whose end the heap is largest. On a slow machine, that takes longer than the idle timeout, so
// keepOpen is called every 30 seconds.
func (p *peer) busyMemory(t *testing.T, keepOpen func()) (kB float64) {
	load := p.h2load(t, "--h1", "-c32", "/bench/64")
	defer load.end()
	due := time.Tick(30 * time.Second)
	run := func() {
		select {
		case <-due:
			keepOpen()
		default:
		}
		load.run(time.Second)
		kB = max(kB, p.sum(t, processMemory))
	}

	run()
	if p.node {
		collections := func() float64 { return readCounter(t, scrape(t, p.ops), "go_gc_duration_seconds_count") }
		for first := collections(); collections() < first+2; {
			run()
		}
	}
	return kB
}

// browserTransport returns a transport that makes one connection, and keeps it open until the test ends.
func (p *peer) browserTransport(t *testing.T, http2 bool) *http.Transport {
	protocol, dialed := "http/1.1", false
	if http2 {
		protocol = "h2"
	}

	transport := &http.Transport{
		ForceAttemptHTTP2: http2,
		DialTLSContext: func(context.Context, string, string) (net.Conn, error) {
			if dialed {
				return nil, fmt.Errorf("%s has closed an idle connection", p.name)
			}
			dialed = true
			conn, err := p.dialFor(t, protocol)
			return conn.Conn, err
		},
	}
	t.Cleanup(transport.CloseIdleConnections)
	return transport
}

// browse requests a page, or opens an event stream and reads its first event. The stream stays open until the
// test ends.
func (p *peer) browse(t *testing.T, transport *http.Transport, path string) error {
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+p.host+path, nil)
	if err != nil {
		return err
	}
	req.Header = p.browserHeader()
	if path == eventsPath {
		req.Header.Set("Accept", "text/event-stream")
	}

	r, err := transport.RoundTrip(req)
	if err != nil {
		return err
	}
	t.Cleanup(func() { r.Body.Close() })
	if transport.ForceAttemptHTTP2 && r.ProtoMajor != 2 {
		return fmt.Errorf("the response uses %s, want HTTP/2", r.Proto)
	}
	if err := statusError(r); err != nil {
		return err
	}

	if path == eventsPath {
		_, err = io.CopyN(io.Discard, r.Body, int64(len(benchEvent)))
	} else {
		_, err = io.Copy(io.Discard, r.Body)
	}
	return err
}

func (p *peer) browserHeader() http.Header {
	h := browserHeaders.Clone()
	h.Set("Cookie", p.cookie+"; "+h.Get("Cookie"))
	return h
}

// openWebSocket opens a WebSocket that stays idle until the test ends.
func (p *peer) openWebSocket(t *testing.T) error {
	c, err := p.dial(t)
	if err != nil {
		return err
	}
	t.Cleanup(func() { c.Close() })

	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+p.host+"/bench/ws", nil)
	if err != nil {
		return err
	}
	req.Header = p.browserHeader()
	req.Header.Set("Connection", "Upgrade")
	req.Header.Set("Upgrade", "websocket")
	req.Header.Set("Sec-WebSocket-Version", "13")
	req.Header.Set("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ==")
	if err := req.Write(c); err != nil {
		return err
	}

	r, err := http.ReadResponse(bufio.NewReaderSize(c, 1024), req)
	if err != nil {
		return err
	}
	defer r.Body.Close()
	if r.StatusCode != http.StatusSwitchingProtocols {
		return fmt.Errorf("open a WebSocket: status %d, want 101", r.StatusCode)
	}
	return nil
}
