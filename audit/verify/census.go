package verify

import (
	"cmp"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit"
)

const (
	copiedWithin = 5 * time.Minute // the age at which every aggregator is expected to have a record
	maxCensus    = 1 << 20         // maximum spans per run and aggregator; audit.Verifier limits the runs
)

// census tracks which records each aggregator sends. The proof combines all aggregators, so by itself it
// would not notice that a corrupt file has left some records with only one copy.
type census struct {
	aggregators int
	settledBy   time.Time
	runs        map[censusKey]*runCensus
}

type censusKey struct {
	node string
	run  audit.Run
}

type runCensus struct {
	sent    [][]recordSpan // by aggregator, in order of arrival
	deleted []uint64       // by aggregator: retention has deleted the records before this number
	settled uint64         // records before this number were signed before census.settledBy
}

// recordSpan is a half-open range of sequence numbers.
type recordSpan struct{ first, next uint64 }

func newCensus(aggregators int, now time.Time) *census {
	return &census{aggregators, now.Add(-copiedWithin), map[censusKey]*runCensus{}}
}

// note records that an aggregator has sent a frame.
func (c *census) note(aggregator int, node string, f audit.Frame) {
	run := c.runs[censusKey{node, f.Run}]
	if run == nil {
		run = &runCensus{sent: make([][]recordSpan, c.aggregators), deleted: make([]uint64, c.aggregators)}
		c.runs[censusKey{node, f.Run}] = run
	}

	switch sent := run.sent[aggregator]; {
	case f.Kind == audit.CheckpointFrame:
		if signed, err := audit.Peek(f.Body); err == nil && signed.Time.Before(c.settledBy) {
			run.settled = max(run.settled, signed.Size)
		}
	case f.Kind == audit.EdgeFrame:
		if !f.DeletedAt().IsZero() {
			run.deleted[aggregator] = max(run.deleted[aggregator], f.Seq)
		}
	case len(sent) > 0 && sent[len(sent)-1].next == f.Seq:
		sent[len(sent)-1].next++
	case len(sent) < maxCensus:
		run.sent[aggregator] = append(sent, recordSpan{f.Seq, f.Seq + 1})
	}
}

// lacks counts the settled and verified records that only other aggregators have sent.
func (c *census) lacks(aggregator int, report audit.Report) (n uint64) {
	for _, r := range report.Runs {
		id, err := audit.ParseRun(r.Run)
		if run := c.runs[censusKey{r.Node, id}]; err == nil && run != nil {
			expected := recordSpan{run.deleted[aggregator], min(run.settled, r.Size)}
			n += expected.coveredBy(run.sent...) - expected.coveredBy(run.sent[aggregator])
		}
	}
	return n
}

// coveredBy counts the records of s that are in at least one of the spans.
func (s recordSpan) coveredBy(lists ...[]recordSpan) (n uint64) {
	spans := slices.Concat(lists...)
	slices.SortFunc(spans, func(a, b recordSpan) int { return cmp.Compare(a.first, b.first) })
	for _, other := range spans {
		if first, next := max(s.first, other.first), min(s.next, other.next); first < next {
			n, s.first = n+next-first, next
		}
	}
	return n
}
