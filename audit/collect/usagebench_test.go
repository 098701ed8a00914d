//go:build unix

package collect_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
)

// BenchmarkLastOpened measures an aggregator's part of an access review in the worst case: each record is
// about another combination of a user and one of 200 routes.
func BenchmarkLastOpened(b *testing.B) {
	for _, records := range []int{250_000, 1_000_000} {
		b.Run(fmt.Sprint(records, " records"), func(b *testing.B) {
			a, begin := newArchiveFixture(b, func(c *collect.Config) { c.SegmentBytes = 0 }), time.Now().Add(-time.Hour)
			w := &writtenRun{node: "n1", run: audit.Run(begin.UnixMilli() << 16)}
			for i := range records {
				user, route := fmt.Sprint("u", i/200), fmt.Sprint("app", i%200)
				r := audit.Record{Kind: audit.KindDecision, Time: begin.Add(time.Duration(i) * time.Millisecond),
					Route: route, Decision: audit.Allow, Policies: []string{route + "#0"},
					Actor: audit.Actor{Subject: "okta/" + user, Email: user + "@example.com"}}
				w.bodies = append(w.bodies, r.AppendJSON(nil))
			}
			w.send(b, a.Aggregator, 0, records)
			a.archive(b, 2*time.Hour)

			before := usedCPU(b)
			for b.Loop() {
				if all, _, err := a.LastOpened(b.Context(), "", "", true); err != nil || len(all) != records {
					b.Fatalf("LastOpened returned %d entries and error %v, want %d", len(all), err, records)
				}
			}
			b.ReportMetric((usedCPU(b)-before).Seconds()*1e3/float64(b.N), "cpu-ms/op")
		})
	}
}
