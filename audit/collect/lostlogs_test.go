package collect_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
)

func TestLostLogsWarnUntilTheLossIsAccepted(t *testing.T) {
	t.Parallel()
	for name, after := range map[string]func(a *scrubFixture, w *writtenRun){
		"the node goes on": func(a *scrubFixture, w *writtenRun) { w.send(a.t, a.Aggregator, 40, 50) },
		"the node has started again": func(a *scrubFixture, w *writtenRun) {
			first := audit.Record{Kind: audit.KindRun, Time: time.Now(),
				Detail: map[string]string{"previous_run": w.run.String(), "previous_size": "40"}}
			(&writtenRun{"n1", w.run + 1, [][]byte{first.AppendJSON(nil)}}).send(a.t, a.Aggregator, 0, 1)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a, b := newScrubFixture(t, "agg", nil), newScrubFixture(t, "agg-b", nil)
			a.peer, b.peer, b.down = b, a, true
			after(a, numberedRun(50))

			a.copier.Compare(t.Context())
			a.tick(ticksPerTwoLossChecks)
			a.requireWarning("") // the unreachable aggregator may still have the records

			b.down = false
			a.copier.Compare(t.Context())
			a.tick(ticksPerTwoLossChecks)
			a.requireWarning("has lost at least 40 records of 1 node")

			b.down = true
			a.restart(nil)
			a.tick(ticksPerTwoLossChecks)
			a.requireWarning("has lost at least 40 records of 1 node")
			a.acceptLoss(b)
			a.tick(1)
			a.requireWarning("")
		})
	}
}

func TestMissingLogOfDepartedNodeWarnsUntilItArrives(t *testing.T) {
	t.Parallel()
	a, w := newScrubFixture(t, "agg", nil), numberedRun(40)
	a.acknowledged = []audit.ID{{Node: "n1", Run: w.run.String(), Seq: 40}}
	a.tick(ticksPerTwoLossChecks)
	a.requireWarning("has lost at least 40 records")

	w.send(t, a.Aggregator, 0, 40)
	a.tick(ticksPerTwoLossChecks)
	a.requireWarning("")
}

func TestRecordsHeldByAnotherAggregatorAreNotReportedLost(t *testing.T) {
	t.Parallel()
	a, b, w := newScrubFixture(t, "agg", nil), newScrubFixture(t, "agg-b", nil), numberedRun(50)
	a.peer = b
	a.copier.Compare(t.Context())
	w.send(t, b.Aggregator, 0, 40)
	w.send(t, a.Aggregator, 40, 50)
	for range ticksPerTwoLossChecks {
		a.tick(1)
		a.requireWarning("")
	}
}
