package bench_test

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"slices"
	"sync"
	"testing"
	"time"
)

// The paths from the user to the application.
const (
	viaDirect = "direct" // no proxy
	viaNginx  = "nginx"  // a near and a far nginx
	viaMesh   = "mesh"   // a near and a far proxy
	viaNAT    = "nat"    // a near proxy, and a far proxy with dial_out
	viaFar    = "far"    // only the far proxy
)

func allPaths() []string { return []string{viaDirect, viaNginx, viaMesh, viaNAT, viaFar} }

// distanceRow is one workload, which is measured on each path and becomes a row of the report.
type distanceRow struct {
	name    string
	run     func(*distanceClient, context.Context) ([]float64, error)
	figures []distanceFigure // describes each value that run returns
	light   bool             // needs so little CPU time that all paths can run at once
	paths   []string         // all if empty
}

// distanceFigure describes one reported value: a latency in round trips or, if base is set, a throughput in
// MB per round trip.
type distanceFigure struct {
	title  string
	base   string  // the path that the throughput is compared with
	target float64 // the highest latency, or the lowest ratio to the base; 0 for none
}

func distanceRows() []distanceRow {
	type client = distanceClient
	latency := func(title string, target float64) []distanceFigure {
		return []distanceFigure{{title: title, target: target}}
	}

	return []distanceRow{
		{name: "small", run: (*client).smallRequests, light: true, figures: latency("Small request", 0)},
		{name: "websocket", run: (*client).webSockets, light: true, figures: latency("Opening a WebSocket", 1.5)},
		{name: "tunnel", run: (*client).tunnels, light: true, figures: latency("Opening a tunnel", 1.5),
			paths: []string{viaMesh, viaNAT, viaFar}},
		{name: "chunked", run: (*client).chunkedPosts, figures: latency("Repeated chunked POST of 1 MB", 1.5)},
		{name: "pause", run: (*client).requestsAfterPause, light: true, figures: latency("1 MB response after a pause", 0)},
		{name: "download", run: (*client).oneDownload,
			figures: []distanceFigure{{title: "One download", base: viaDirect, target: 0.9}}},
		{name: "eight", run: (*client).eightDownloads, figures: []distanceFigure{
			{title: "Eight users' downloads", base: viaNginx, target: 0.9},
			{title: "Small request during eight downloads", target: 2}}},
		{name: "upload", run: (*client).upload,
			figures: []distanceFigure{{title: "HTTP/2 upload", base: viaDirect, target: 0.6}}},
		{name: "grpc", run: (*client).callsDuringStall, figures: latency("gRPC call while another route stalls", 1.2)},
	}
}

// distanceScenario describes the link between the regions, and the kernel settings of all hosts.
type distanceScenario struct {
	name        string
	rtt         time.Duration
	loss        float64
	congestion  string
	sysctls     []string // override defaultSysctls
	rows, paths []string // all if empty
	targets     bool     // whether the targets apply
}

// slow reports whether packet loss keeps throughput so low and erratic that a measurement needs much more time,
// but hardly any CPU.
func (s distanceScenario) slow() bool { return s.loss > 0 && s.congestion != "bbr" }

// distanceScenarios uses Reno as the base. Reno's slow start equals CUBIC's, except that scheduling jitter does
// not end it early, so the results are repeatable.
func distanceScenarios(rtt time.Duration) []distanceScenario {
	const loss = 0.001
	mesh := []string{viaMesh}
	buffers := []string{"net.ipv4.tcp_wmem=4096 16384 16777216", "net.ipv4.tcp_rmem=4096 131072 33554432"}

	return []distanceScenario{
		{name: "base", rtt: rtt, congestion: "reno", targets: true},
		// A longer round trip needs fewer bytes per second to fill the same windows, and so less CPU.
		{name: "long", rtt: 3 * rtt, congestion: "reno", targets: true, rows: []string{"eight"},
			paths: []string{viaNginx, viaMesh}},
		{name: "loss", rtt: rtt, loss: loss, congestion: "cubic", rows: []string{"small", "download", "eight"}},

		// Each of these changes one kernel setting of "loss" or "base".
		{name: "loss-bbr", rtt: rtt, loss: loss, congestion: "bbr", rows: []string{"download"},
			paths: []string{viaDirect, viaMesh}},
		{name: "bbr", rtt: rtt, congestion: "bbr", rows: []string{"chunked", "download"}, paths: mesh},
		{name: "idle", rtt: rtt, congestion: "reno", sysctls: []string{"net.ipv4.tcp_slow_start_after_idle=0"},
			rows: []string{"pause"}, paths: mesh},
		{name: "buffers", rtt: rtt, congestion: "reno", sysctls: buffers, rows: []string{"download", "upload"}, paths: mesh},
	}
}

// TestDistance measures latency and throughput between two regions, and prints Markdown tables. It fails if a
// request fails or data is corrupted, but only reports a missed target. docs/performance.md describes the method.
//
// A relay between TUN devices delays the packets. Bandwidth is unlimited, so the kernel's 4 MiB send buffer
// limits each connection. Clients use HTTP/2 with large windows, or HTTP/1.1 for WebSockets and tunnels,
// which open one at a time, including the user's handshakes. A pause lasts 20 round trips. In the "loss"
// scenario, throughput is measured over 80 round trips and is still erratic.
//
// ROWS matches scenario/row, and PATHS matches allPaths: for example, `make bench-distance ROWS=base/download
// PATHS='direct|mesh'`. OLD replaces the far proxy's binary, or the near one's with OLD_AT=near.
func TestDistance(t *testing.T) {
	if os.Getenv("IAPMESH_RTT") == "" {
		t.Skip("make bench-distance runs this test")
	}
	rtt, err := time.ParseDuration(os.Getenv("IAPMESH_RTT"))
	if err != nil || rtt < 10*time.Millisecond {
		t.Fatalf("RTT is %q: want a duration of at least 10ms", os.Getenv("IAPMESH_RTT"))
	}
	rows, paths := selection(t, "ROWS"), selection(t, "PATHS")

	lab := startDistanceLab(t)
	var results []distanceResult
	defer func() { printDistanceTables(os.Stdout, results) }()

	for _, s := range distanceScenarios(rtt) {
		if err := lab.setCongestionControl(s.congestion); err != nil {
			t.Logf("skipping %s, which needs %s congestion control: %v", s.name, s.congestion, err)
			continue
		}

		restarted := false
		for _, row := range distanceRows() {
			selected := slices.DeleteFunc(allPaths(), func(path string) bool {
				return !includes(s.paths, path) || !includes(row.paths, path) || !paths.MatchString(path)
			})
			if len(selected) == 0 || !includes(s.rows, row.name) || !rows.MatchString(s.name+"/"+row.name) {
				continue
			}

			if !restarted {
				lab.restart(s)
				restarted = true
			}
			results = append(results, lab.measure(s, row, selected))
		}
	}

	if len(results) == 0 {
		t.Error("nothing was measured: ROWS must match a name such as base/download, and PATHS one of", allPaths())
	}
	lab.checkNoOverflow()
}

func selection(t *testing.T, variable string) *regexp.Regexp {
	t.Helper()
	r, err := regexp.Compile(os.Getenv("IAPMESH_" + variable))
	if err != nil {
		t.Fatalf("%s is not a valid regular expression: %v", variable, err)
	}
	return r
}

func includes(list []string, name string) bool { return len(list) == 0 || slices.Contains(list, name) }

// measure runs one workload on each of the given paths.
func (l *distanceLab) measure(s distanceScenario, row distanceRow, paths []string) distanceResult {
	result := distanceResult{scenario: s, row: row, cells: map[string]distanceCell{}}
	atOnce := 1
	if row.light || s.slow() {
		atOnce = len(paths)
	}

	for batch := range slices.Chunk(paths, atOnce) {
		cells := make([]distanceCell, len(batch))
		var running sync.WaitGroup
		for i, path := range batch {
			c := l.client(s, path)
			running.Go(func() { cells[i] = c.measure(l.T.Context(), row) })
			<-time.After(s.rtt / time.Duration(len(batch))) // so that the paths need the CPU at different times
		}
		running.Wait()

		for i, path := range batch {
			name := fmt.Sprintf("%s/%s via %s", s.name, row.name, path)
			if cells[i].err != nil {
				l.T.Errorf("measure %s: %v", name, cells[i].err)
			} else {
				l.T.Logf("%s: %.2f, CPU %.0f %% busy", name, cells[i].values, 100*cells[i].busy)
			}
			result.cells[path] = cells[i]
		}
		<-time.After(2 * s.rtt) // canceled transfers are still in flight
	}

	result.memory = l.peakMemory()
	return result
}
