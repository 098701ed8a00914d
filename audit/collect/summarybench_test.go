package collect_test

import (
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// BenchmarkSummarize measures the extra cost of a time span that begins in the middle of packs. Each of
// three nodes has a full pack and a small one, with records like those of `make bench-audit`.
func BenchmarkSummarize(b *testing.B) {
	const records, between = 3 * 85_000, 24 * time.Hour / 10_000_000
	c, a := newGenerator(1), newArchiveFixture(b, func(c *collect.Config) { c.SegmentBytes = 0 })
	begin := c.begin.Add(-records * between)
	var runs []*writtenRun
	for _, node := range []string{"n1", "n2", "n3"} {
		runs = append(runs, &writtenRun{node: node, run: audit.Run(begin.UnixMilli() << 16)})
	}

	for i := range records {
		user := c.IntN(1200)
		w := runs[user%len(runs)]
		r := audit.Record{Kind: audit.KindDecision, Time: begin.Add(time.Duration(i) * between),
			RequestID: fmt.Sprintf("%016x%016x", c.Uint64(), c.Uint64()), Route: fmt.Sprint("team-", c.IntN(200)),
			Decision: audit.Allow, Reason: veryLong[:500], Actor: audit.Actor{Subject: fmt.Sprint("okta/", user),
				ProvisioningKey: "key-" + w.node, MintingProvisioningKey: "key-" + w.node}}
		if c.IntN(50) == 0 {
			r.Decision = audit.Deny
		}
		w.bodies = append(w.bodies, r.AppendJSON(nil))
	}

	for _, w := range runs {
		w.send(b, a.Aggregator, 0, len(w.bodies))
	}
	a.archive(b, 2*time.Hour)

	measure := func(name string, from func() time.Time) {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			before := usedCPU(b)
			for b.Loop() {
				if len(must.Get(a.Summarize(b.Context(), &iapmeshv1.SummarizeRequest{From: timestamppb.New(from()),
					ProvisioningKeys: []string{"key-n1", "key-n2", "key-n3"}})).Keys) != len(runs) {
					b.Fatal("the summary does not contain all three keys")
				}
			}
			b.ReportMetric((usedCPU(b)-before).Seconds()*1e3/float64(b.N), "cpu-ms/op")
		})
	}

	measure("whole packs", func() time.Time { return begin })
	measure("from within packs", func() time.Time {
		return begin.Add(time.Duration(c.Int64N(int64(records * between / 2))))
	})
}
