package collect_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
)

// Otherwise, access that was used only in the missing records would count as unused.
func TestLastOpenedReportsLogCompleteOnlySinceLastGap(t *testing.T) {
	t.Parallel()
	begin := time.Now().Add(-time.Minute).Truncate(time.Second)

	for name, tc := range map[string]struct {
		gap, resume int // gap is the index of the gap record, or -1; resume is the next record sent after the first ten
		since       time.Duration
	}{
		"nothing is missing":           {-1, 10, 0},
		"the node could not keep some": {15, 10, 15 * time.Second},
		"the aggregator has lost some": {-1, 20, 20 * time.Second},
	} {
		a, w := newArchiveFixture(t, nil), &writtenRun{node: "n1", run: audit.Run(begin.UnixMilli() << 16)}
		for i := range 30 {
			r := audit.Record{Kind: audit.KindDecision, Time: begin.Add(time.Duration(i) * time.Second)}
			if i == tc.gap {
				r.Kind, r.Gap = audit.KindGap, &audit.Span{Count: 1}
			}
			w.bodies = append(w.bodies, r.AppendJSON(nil))
		}

		w.send(t, a.Aggregator, 0, 10)
		w.send(t, a.Aggregator, tc.resume, 30)

		for _, after := range []time.Duration{0, 2 * time.Hour} { // first with segments, then with packs
			a.archive(t, after)
			if _, since, err := a.LastOpened(t.Context(), "", ""); err != nil || since.Sub(begin) != tc.since {
				t.Errorf("%s: the log is complete from %s after the first record, want %s; error: %v",
					name, since.Sub(begin), tc.since, err)
			}
		}
	}
}
