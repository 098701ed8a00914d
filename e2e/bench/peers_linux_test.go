package bench_test

import (
	"bufio"
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"text/tabwriter"
	"time"

	"golang.org/x/sys/unix"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestPeers implements `make bench-peers`. It compares a node with other proxies, and with other builds of
// a node. All use the same certificate and application, and may use all processors. Install haproxy,
// nginx-light and nghttp2-client from Debian, and oauth2-proxy from conda-forge.
//
// In each of TURNS rounds (default 36), the proxies take the load for TURN (default 200ms) in random order.
// A proxy's CPU time includes the 200 ms after its turn. The test fails on any status other than 200, or if
// the identical nodes "new" and "copy" differ by 5 % or more. A second table shows the nodes' allocations,
// system calls and disk syncs per request. These include background work, so they also need an idle
// machine.
//
// PEERS is a comma-separated list of haproxy, nginx, reverseproxy (Go's, with pooling), oauth2-proxy, new,
// copy, after_answer, old (the binary in OLD, see tools/released.sh), or a binary's absolute path with an
// optional ":after_answer". ARGS='-run Peers/http1-64B' selects one load.
//
// To find what one part of a request costs, compare with a build that lacks it. A CPU profile attributes
// scheduler work and cache misses to other code.
//
// Targets for CPU time: 0.8 × release 0.7 for an https:// application, 0.7 × HAProxy for a download over
// HTTP/1.1 and 1.1 × over HTTP/2, 0.6 × release 0.8 for an upload through a tunnel and 0.8 × for a download,
// and no more than release 0.8 for the other loads.
//
// Budgets for memory: 24 KB per idle HTTP/1.1 connection, which is missed, 40 KB per WebSocket, and 0.75 ×
// release 0.8 per idle event stream.
func TestPeers(t *testing.T) {
	if os.Getenv("IAPMESH_PEERS") == "" {
		t.Skip("make bench-peers runs this test")
	}

	turns, err := strconv.Atoi(cmp.Or(os.Getenv("IAPMESH_TURNS"), "36"))
	if err != nil || turns < 1 {
		t.Fatalf("TURNS is %q: want a positive number", os.Getenv("IAPMESH_TURNS"))
	}
	length, err := time.ParseDuration(cmp.Or(os.Getenv("IAPMESH_TURN"), "200ms"))
	if err != nil {
		t.Fatalf("TURN is not a valid duration: %v", err)
	}

	needsProgram(t, "h2load", "Debian's nghttp2-client")
	peers := startPeers(t, os.Getenv("IAPMESH_PEERS"), startApplication(t))
	upload := filepath.Join(t.TempDir(), "upload")
	harness.WriteFile(t, upload, benchBody)
	download := fmt.Sprint("/bench/", largeBody)

	table := tabwriter.NewWriter(t.Output(), 0, 0, 2, ' ', 0)
	t.Cleanup(func() { _ = table.Flush() })

	t.Run("memory", func(t *testing.T) { measureMemory(t, table, peers) })
	h2load := func(args ...string) func(*peer, *testing.T) peerLoad {
		return func(p *peer, t *testing.T) peerLoad { return p.h2load(t, args...) }
	}
	for _, l := range []struct {
		name  string
		start func(*peer, *testing.T) peerLoad
	}{
		{"http1-64B", h2load("--h1", "-c32", "/bench/64")},
		{"http1-100KB", h2load("--h1", "-c32", "/bench/100000")},
		{"http2-64B", h2load("-c8", "-m4", "/bench/64")},
		{"http2-100KB", h2load("-c8", "-m4", "/bench/100000")},
		{"new-connections", (*peer).connects},
		{"https-app-http1-64B", h2load("--h1", "-c32", "/bench/tls/64")},
		{"https-app-http2-64B", h2load("-c8", "-m4", "/bench/tls/64")},
		{"download-http1", h2load("--h1", "-c2", download)},
		{"download-http2", h2load("-c2", download)},
		{"upload-http1", h2load("--h1", "-c2", "--data="+upload, "/bench/64")},
		{"upload-http2", h2load("-c2", "--data="+upload, "/bench/64")},
	} {
		t.Run(l.name, func(t *testing.T) {
			var all []*measured
			for _, p := range peers {
				if p.onlyHTTP1 && strings.Contains(l.name, "http2") ||
					p.onlyPlain && strings.HasPrefix(l.name, "https-app") {
					continue
				}
				m := &measured{peer: p, load: l.start(p, t)}
				m.load.run(warmUp)
				all = append(all, m)
			}
			t.Log("warm-up finished; starting the measured turns")
			takeTurns(t, all, turns, length)
			printFigures(t, table, l.name, all)
			printCounts(table, l.name, all)
		})
	}

	for _, direction := range []string{"upload", "download"} {
		name := direction + "-tunnel"
		t.Run(name, func(t *testing.T) {
			all := startTunnels(t, peers, direction == "upload")
			takeTurns(t, all, turns, length)
			printFigures(t, table, name, all)
		})
	}
}

// printFigures prints a row for each peer, and fails if the two copies of the node differ too much.
func printFigures(t *testing.T, table io.Writer, load string, all []*measured) {
	t.Helper()
	find := func(name string) *measured {
		if i := slices.IndexFunc(all, func(m *measured) bool { return m.name == name }); i >= 0 {
			return all[i]
		}
		return nil
	}
	base, old := cmp.Or(find("haproxy"), all[0]), find("old")
	cpuUnit, rateUnit, cpuScale, rateScale := "µs/request", "requests/s", 1e6, 1.0
	if strings.HasPrefix(load, "download") || strings.HasPrefix(load, "upload") {
		cpuUnit, rateUnit, cpuScale, rateScale = "µs/MB", "MB/s", 1e12/largeBody, largeBody/1e6
	}

	fmt.Fprintf(table, "\n\t\tCPU %s\t× %s\t%s\tp50 ms\tp99 ms\tMB\t", cpuUnit, base.name, rateUnit)
	if old != nil {
		fmt.Fprint(table, "× old: CPU\tp99\tMB\t")
	}
	fmt.Fprintln(table)
	for _, m := range all {
		fmt.Fprintf(table, "%s\t%s\t%.1f\t%s\t%.0f\t%.1f\t%.1f\t%.0f\t", load, m.name, m.cpu()*cpuScale,
			m.cpuComparedWith(base), m.rate()*rateScale, m.percentile(50), m.percentile(99), m.memory())
		if old != nil && m.node {
			fmt.Fprintf(table, "%s\t%.2f\t%.2f\t", m.cpuComparedWith(old),
				m.percentile(99)/old.percentile(99), m.memory()/old.memory())
		} else if old != nil {
			fmt.Fprint(table, "\t\t\t")
		}
		fmt.Fprintln(table)
	}
	if a, b := find("new"), find("copy"); a != nil && b != nil {
		percent := 100 * (max(a.cpu(), b.cpu())/min(a.cpu(), b.cpu()) - 1)
		fmt.Fprintf(table, "%s: the two copies differ by %.1f %%\n", load, percent)
		if percent >= 5 {
			t.Errorf("two copies of one program differ by %.1f %%, want less than 5: "+
				"stop other programs, or raise TURNS", percent)
		}
	}
}

// peer is one of the proxies that the benchmark compares.
type peer struct {
	name      string
	node      bool
	onlyHTTP1 bool
	onlyPlain bool // it is not configured for the https:// application
	pid       int
	address   string
	ops       string // the address of a node's metrics
	host      string // with the port, as in a URL
	cookie    string
	roots     *x509.CertPool

	mesh    *harness.DevMesh // a node's mesh
	program string           // a node's binary
	helpers []int            // other processes that count as part of the peer
}

// sum adds up a figure over the peer's process, its helpers and its children, such as nginx's workers.
func (p *peer) sum(t *testing.T, figure func(testing.TB, int) float64) float64 {
	t.Helper()
	children, err := os.ReadFile(fmt.Sprintf("/proc/%d/task/%[1]d/children", p.pid))
	if err != nil {
		t.Fatal(err)
	}

	total := figure(t, p.pid)
	for _, pid := range p.helpers {
		total += figure(t, pid)
	}
	for _, child := range strings.Fields(string(children)) {
		pid, err := strconv.Atoi(child)
		if err != nil {
			t.Fatal(err)
		}
		total += figure(t, pid)
	}
	return total
}

// processCPUSeconds reads the process's CPU clock (clock_getcpuclockid(3)), because the resolution of /proc
// is too coarse for a short turn.
func processCPUSeconds(t testing.TB, pid int) float64 {
	t.Helper()
	var used unix.Timespec
	if err := unix.ClockGettime(int32(^pid<<3|2), &used); err != nil {
		t.Fatal(err)
	}
	return time.Duration(used.Nano()).Seconds()
}

func processMemory(t testing.TB, pid int) float64 { return harness.ProcessStatus(t, pid, "RssAnon") }

// peerConn is a user's connection to a peer.
type peerConn struct {
	net.Conn
	p *peer
}

func (p *peer) dial(t testing.TB) (peerConn, error) { return p.dialFor(t, "http/1.1") }

func (p *peer) dialFor(t testing.TB, protocol string) (peerConn, error) {
	name, _, err := net.SplitHostPort(p.host)
	if err != nil {
		return peerConn{}, err
	}
	d := tls.Dialer{Config: &tls.Config{RootCAs: p.roots, ServerName: name, NextProtos: []string{protocol},
		MinVersion: tls.VersionTLS13}}
	c, err := d.DialContext(t.Context(), "tcp", p.address)
	return peerConn{c, p}, err
}

func (c peerConn) asks(path string) error {
	_, err := fmt.Fprintf(c, "GET %s HTTP/1.1\r\nHost: %s\r\nCookie: %s\r\n\r\n", path, c.p.host, c.p.cookie)
	if err != nil {
		return err
	}

	r, err := http.ReadResponse(bufio.NewReaderSize(c, 1024), nil)
	if err != nil {
		return err
	}
	defer r.Body.Close()
	if err := statusError(r); err != nil {
		return err
	}

	_, err = io.Copy(io.Discard, r.Body)
	return err
}
