package bench_test

import (
	"os"
	"slices"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// BenchmarkIdle reports the resources that the nodes of a development mesh use without traffic. It reports
// the CPU use of the leader and of the busiest other node, in percent of one core, and the mean and largest
// resident memory after half a minute, in MB of 2^20 bytes. Each node has the control and proxy roles, and
// one is also the aggregator.
//
// The budget is 60 MB, 1 % of a core, and 2 % for the leader. All three are missed; see
// docs/performance.md.
func BenchmarkIdle(b *testing.B) {
	const settled, idle = 10 * time.Second, 30 * time.Second
	needsProc(b)
	m := harness.StartMesh(b)
	<-time.After(settled)

	var cpu []float64
	var sum, largest, anonymous float64
	for b.Loop() {
		before, start := map[int]time.Duration{}, time.Now()
		for _, r := range m.Regions {
			before[r.PID] = harness.ProcessCPU(b, r.PID)
		}
		<-time.After(idle)
		cpu, sum, largest, anonymous = nil, 0, 0, 0
		for _, r := range m.Regions {
			cpu = append(cpu, 100*float64(harness.ProcessCPU(b, r.PID)-before[r.PID])/float64(time.Since(start)))
			resident := harness.ProcessStatus(b, r.PID, "VmRSS") / 1024
			sum, largest = sum+resident, max(largest, resident)
			// The rest is the binary, which several nodes share.
			anonymous = max(anonymous, harness.ProcessStatus(b, r.PID, "RssAnon")/1024)
		}
	}

	slices.Sort(cpu)
	b.ReportMetric(cpu[len(cpu)-1], "leader-cpu-%") // the leader is always the busiest node
	b.ReportMetric(cpu[len(cpu)-2], "node-cpu-%")
	b.ReportMetric(sum/float64(len(m.Regions)), "mean-MB")
	b.ReportMetric(largest, "max-MB")
	b.ReportMetric(anonymous, "max-anon-MB")
}

// needsProc skips the benchmark on systems without Linux's /proc.
func needsProc(b *testing.B) {
	b.Helper()
	if _, err := os.Stat("/proc/self/status"); err != nil {
		b.Skip("this machine lacks /proc")
	}
}
