package collect_test

import (
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// BenchmarkCopy reports CPU time, without the network. Records have about 800 bytes, and a checkpoint covers
// 100 of them.
func BenchmarkCopy(b *testing.B) {
	const records = 20_000
	a := startCopying(b, "agg-a", b.TempDir(), retention{})
	a.receive(b, slices.DeleteFunc(newRunFrames(b, run, records, strings.Repeat("x", 740), nil),
		func(f audit.Frame) bool { return f.Kind != audit.RecordFrame && f.Seq%100 != 0 }))

	measure := func(name, unit string, per int, do func(*testing.B)) {
		b.Run(name, func(b *testing.B) {
			before := usedCPU(b)
			for b.Loop() {
				do(b)
			}
			b.ReportMetric(float64((usedCPU(b)-before).Microseconds())/float64(b.N*per), unit)
		})
	}

	measure("all, on both sides", "cpu-µs/record", records, func(b *testing.B) {
		b.Helper()
		fresh := startCopying(b, "agg-b", b.TempDir(), retention{})
		defer fresh.end()
		if fresh.copyFromPeer(b, &peerLink{peer: a}); fresh.metric("copied_records_total") != records {
			b.Fatal("the copier did not copy all records")
		}
	})

	fetch := func(first uint64) {
		must.Get(0, a.copier.FetchRanges(&iapmeshv1.FetchRangesRequest{Node: "n1", Run: run.String(),
			Ranges: []*iapmeshv1.RecordRange{{First: first, Next: first + 100}}}, &rangesServerStream{ctx: b.Context()}))
	}
	fetch(records - 200)
	measure("serve the newest 100", "cpu-µs/call", 1, func(*testing.B) { fetch(records - 100) })

	req := &iapmeshv1.ListRangesRequest{Position: must.Get(a.copier.ListRanges(b.Context(), nil)).Position}
	measure("nothing is new", "cpu-µs/call", 1, func(*testing.B) {
		must.Get(a.copier.ListRanges(b.Context(), req))
	})
}

// usedCPU returns the CPU time that the process has used so far.
func usedCPU(b *testing.B) time.Duration {
	b.Helper()
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		b.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
