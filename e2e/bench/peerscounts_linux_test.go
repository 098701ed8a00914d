package bench_test

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"strconv"
	"strings"
	"testing"
)

// nodeCounters are reported per request, because they vary much less between runs than CPU time. A key is
// the name of a metric, or of a line in /proc/PID/io.
var nodeCounters = []struct{ title, key, format string }{
	{"allocations", "go_memstats_mallocs_total", "%.1f"},
	{"bytes", "go_memstats_alloc_bytes_total", "%.0f"},
	{"read calls", "syscr:", "%.2f"},
	{"write calls", "syscw:", "%.2f"},
	{"disk syncs", "iapmesh_audit_spool_fsync_seconds_count", "%.3f"},
}

// readCounters returns the values of nodeCounters, or nil if the peer is not a node.
func (p *peer) readCounters(t *testing.T) (values []float64) {
	t.Helper()
	if !p.node {
		return nil
	}

	metrics := scrape(t, p.ops)
	calls, err := os.ReadFile(fmt.Sprintf("/proc/%d/io", p.pid))
	if err != nil {
		t.Fatal(err)
	}

	for _, counter := range nodeCounters {
		values = append(values, readCounter(t, metrics+string(calls), counter.key))
	}
	return values
}

// printCounts prints a row for each node. The counts include the node's background work between its turns.
func printCounts(table io.Writer, load string, all []*measured) {
	fmt.Fprint(table, "\n\tper request\t")
	for _, counter := range nodeCounters {
		fmt.Fprintf(table, "%s\t", counter.title)
	}
	fmt.Fprintln(table)

	for _, m := range all {
		if !m.node {
			continue
		}
		requests := m.requests() * float64(len(m.turns))
		fmt.Fprintf(table, "%s\t%s\t", load, m.name)
		for i, counter := range nodeCounters {
			fmt.Fprintf(table, counter.format+"\t", (m.after[i]-m.before[i])/requests)
		}
		fmt.Fprintln(table)
	}
}

// scrape returns the metrics of a node.
func scrape(t testing.TB, ops string) string {
	t.Helper()
	response, err := http.Get("http://" + ops + "/metrics")
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()

	metrics, err := io.ReadAll(response.Body)
	if err != nil {
		t.Fatal(err)
	}
	return string(metrics)
}

// readCounter returns the number on the line that starts with key.
func readCounter(t testing.TB, lines, key string) float64 {
	t.Helper()
	_, rest, _ := strings.Cut(lines, "\n"+key+" ")
	text, _, _ := strings.Cut(rest, "\n")
	value, err := strconv.ParseFloat(text, 64)
	if err != nil {
		t.Fatalf("parse the counter %s: %v", key, err)
	}
	return value
}
