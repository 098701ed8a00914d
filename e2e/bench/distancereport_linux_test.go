package bench_test

import (
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"runtime"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/testkit/must"
)

// distanceResult holds the measurements of one workload in one scenario.
type distanceResult struct {
	scenario distanceScenario
	row      distanceRow
	cells    map[string]distanceCell // by path
	memory   []float64               // peak memory of the near, far and site proxies, in MiB
}

type distanceCell struct {
	values []float64 // one for each of the row's figures
	busy   float64   // the share of the machine's CPU time that was used
	err    error
}

// cpuBound reports whether less than half a core was idle. Traffic comes in bursts, so it waits for the CPU well
// before the average reaches 100 %.
func (c distanceCell) cpuBound() bool { return (1-c.busy)*float64(runtime.NumCPU()) < 0.5 }

// machineCPU is the total and idle time of all processors, in clock ticks.
type machineCPU struct{ total, idle float64 }

func readMachineCPU() (m machineCPU) {
	const idle, iowait = 3, 4
	for i, field := range strings.Fields(string(must.Get(os.ReadFile("/proc/stat"))))[1:9] {
		ticks := must.Get(strconv.ParseFloat(field, 64))
		m.total += ticks
		if i == idle || i == iowait {
			m.idle += ticks
		}
	}
	return m
}

func (m machineCPU) busySince(start machineCPU) float64 {
	return 1 - (m.idle-start.idle)/(m.total-start.total)
}

// checkTCPMemory fails if the kernel is short of TCP memory, which all network namespaces share. Receive windows
// then stop growing.
func checkTCPMemory() error {
	const pressure = 3 // the column after the protocol's name
	_, row, _ := strings.Cut(string(must.Get(os.ReadFile("/proc/net/protocols"))), "\nTCP ")
	if strings.Fields(row)[pressure] == "yes" {
		return errors.New("the kernel is short of TCP memory: stop other programs, or raise net.ipv4.tcp_mem")
	}
	return nil
}

// printDistanceTables prints the tables of docs/performance.md.
func printDistanceTables(w io.Writer, results []distanceResult) {
	var latencies, throughputs strings.Builder
	for _, r := range results {
		for i, f := range r.row.figures {
			line := fmt.Sprintf("| %s | `%s/%s` |", f.title, r.scenario.name, r.row.name)
			for _, path := range allPaths() {
				line += " " + r.format(path, i) + " |"
			}

			if f.base == "" {
				fmt.Fprintf(&latencies, "%s %s |\n", line, r.latencyVerdict(i))
			} else {
				ratio, verdict := r.throughputVerdict(i)
				fmt.Fprintf(&throughputs, "%s %s | %s |\n", line, ratio, verdict)
			}
		}
	}

	table := func(header, rows string) {
		if rows != "" {
			fmt.Fprintf(w, "\n| %s |\n|%s\n%s", header, strings.Repeat("---|", strings.Count(header, "|")+1), rows)
		}
	}
	paths := "`" + strings.Join(allPaths(), "` | `") + "`"
	table("Round trips | Row | "+paths+" | Budget", latencies.String())
	table("MB per round trip | Row | "+paths+" | Ratio | Budget", throughputs.String())
	table("Peak resident memory, MiB | Near proxy | Far proxy | Proxy behind NAT", memoryRows(results))
	fmt.Fprint(w, "\n‡ Less than half a core was idle, so the CPU rather than the link may have set this figure.\n\n")
}

// memoryRows lists the first row, and each later row in which a proxy exceeded its listed peak by a fifth. The
// last row has the peaks of the whole run.
func memoryRows(results []distanceResult) (rows string) {
	var listed, peak [3]float64
	add := func(name string, m []float64) {
		rows += fmt.Sprintf("| %s | %.0f | %.0f | %.0f |\n", name, m[0], m[1], m[2])
	}
	for _, r := range results {
		grew := false
		for i, m := range r.memory {
			peak[i] = max(peak[i], m)
			grew = grew || m > 1.2*listed[i]
		}
		if grew {
			listed = peak
			add("`"+r.scenario.name+"/"+r.row.name+"`", r.memory)
		}
	}

	if len(results) > 1 {
		add("Whole run", peak[:])
	}
	return rows
}

// value returns a figure, and whether it was measured.
func (r distanceResult) value(path string, figure int) (float64, bool) {
	c, ok := r.cells[path]
	if !ok || c.err != nil {
		return 0, false
	}
	return c.values[figure], true
}

func (r distanceResult) format(path string, figure int) string {
	v, ok := r.value(path, figure)
	switch {
	case r.cells[path].err != nil:
		return "**failed**"
	case !ok:
		return ""
	case math.IsInf(v, 1):
		return fmt.Sprint("over ", blockedAfter)
	case r.cells[path].cpuBound():
		return fmt.Sprintf("%.2f ‡", v)
	}
	return fmt.Sprintf("%.2f", v)
}

func (r distanceResult) latencyVerdict(figure int) string {
	f := r.row.figures[figure]
	v, ok := r.value(viaMesh, figure)
	if !ok {
		return ""
	}
	return r.verdict(f.target, v <= f.target)
}

func (r distanceResult) throughputVerdict(figure int) (ratio, verdict string) {
	f := r.row.figures[figure]
	v, ok := r.value(viaMesh, figure)
	base, hasBase := r.value(f.base, figure)
	if !ok || !hasBase {
		return "", ""
	}
	return fmt.Sprintf("`%s` / `%s`: %.2f", viaMesh, f.base, v/base), r.verdict(f.target, v/base >= f.target)
}

func (r distanceResult) verdict(target float64, met bool) string {
	switch {
	case target == 0 || !r.scenario.targets:
		return ""
	case met:
		return fmt.Sprint(target)
	}
	return fmt.Sprint(target, ": **missed**")
}
