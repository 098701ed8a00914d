package collect

import (
	"math"
	"time"

	"github.com/iapmesh/iapmesh/audit"
)

// copiedWithin is how old records must be before every aggregator is expected to have them.
const copiedWithin = 5 * time.Minute

// census notes which records each aggregator sends to a check. The proof is of all of them together, and so
// does not notice that a damaged file has left records with one copy.
type census struct {
	aggregators int
	settledBy   time.Time
	runs        map[runKey]*runCensus
}

type runCensus struct {
	held    []holding // by aggregator; their records are in the order in which they came
	settled uint64    // the node had signed the records before it by settledBy
}

// maxCensus bounds the ranges of a run. The verifier bounds the runs.
const maxCensus = 1 << 20

func newCensus(aggregators int, now time.Time) *census {
	return &census{aggregators: aggregators, settledBy: now.Add(-copiedWithin), runs: map[runKey]*runCensus{}}
}

// note takes a frame that an aggregator has sent.
func (c *census) note(aggregator int, node string, f audit.Frame) {
	k := runKey{node, f.Run, firstHand}
	run := c.runs[k]
	if run == nil {
		run = &runCensus{held: make([]holding, c.aggregators)}
		c.runs[k] = run
	}
	h := &run.held[aggregator]
	switch n := len(h.records); {
	case f.Kind == audit.CheckpointFrame:
		if signed, err := audit.Peek(f.Body); err == nil && signed.Time.Before(c.settledBy) {
			run.settled = max(run.settled, signed.Size)
		}
	case f.Kind == audit.EdgeFrame:
		if !f.DeletedAt().IsZero() {
			h.deleted = max(h.deleted, f.Seq)
		}
	case n > 0 && h.records[n-1].next == f.Seq:
		h.records[n-1].next++
	case n < maxCensus:
		h.records = append(h.records, recordRange{f.Seq, f.Seq + 1})
	}
}

// lacks counts the settled records that only others have sent, as far as a checkpoint was verified.
func (c *census) lacks(aggregator int, report audit.Report) (n uint64) {
	for _, r := range report.Runs {
		k, err := parseRunKey(r.Node, r.Run)
		run := c.runs[k]
		if err != nil || run == nil {
			continue
		}
		var all ranges
		for _, h := range run.held {
			all = union(all, h.records)
		}
		own := run.held[aggregator]
		for _, lacking := range all.without(union(own.records,
			ranges{{0, own.deleted}, {min(run.settled, r.Size), math.MaxUint64}})) {
			n += lacking.next - lacking.first
		}
	}
	return n
}
