package spool_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// receiver stores and acknowledges records as an aggregator does, and counts the decisions.
type receiver struct {
	next      map[audit.Run]uint64
	decisions int
}

// drain ships all records in the spool.
func (r *receiver) drain(t *testing.T, s *spool.Spool) {
	t.Helper()
	<-s.Hasten()
	if r.next == nil {
		r.next = map[audit.Run]uint64{}
	}

	reader := s.Reader(r.next)
	for s.Depth() > 0 {
		item, err := reader.Next(t.Context())
		must.Do(t, err)

		for b := item.Frames; len(b) > 0; {
			f, n, err := audit.DecodeFrame(b)
			must.Do(t, err)
			b = b[n:]
			if f.Kind != audit.RecordFrame || f.Seq != r.next[f.Run] {
				t.Fatalf("run %s continues at %d, want record %d", f.Run, f.Seq, r.next[f.Run])
			}

			r.next[f.Run]++
			if record, _ := audit.Decode(f.Body); record.Kind == audit.KindDecision {
				r.decisions++
			}
		}

		if item.Checkpoint != nil {
			c, err := audit.OpenCheckpoint(item.Checkpoint, "n1", audit.SignWith(nodeKey()).Public())
			must.Do(t, err)
			must.Do(t, s.Acknowledge(item.Run, c.Size, c.Root, item.Checkpoint))
		}
	}
}

// appendBatch appends about a fifth of a segment once the spool has room, and returns the number of records.
func appendBatch(t *testing.T, s *spool.Spool) int {
	t.Helper()
	const records = 500
	waittest.Eventually(t, "the spool has room", func() bool { return s.Healthy() == nil })

	for i := range records - 1 {
		waittest.Eventually(t, "the spool accepts a record", func() bool {
			_, err := s.Append(decision(i))
			return err == nil
		})
	}
	waittest.Eventually(t, "the spool has room", func() bool { return s.Healthy() == nil })
	appendDurably(t, s, decision(records))
	return records
}

func TestSegmentsAreReusedThoughAcknowledgmentsCannotBeSaved(t *testing.T) {
	t.Parallel()
	cfg := config(t.TempDir())
	cfg.MaxBytes = 2 * segmentBytes
	must.Do(t, os.MkdirAll(filepath.Join(cfg.Dir, ".acks-0"), 0o700)) // makes every write fail

	var aggregator receiver
	appended := 0
	for range 2 {
		s, stop := startSpool(t, cfg)
		for range 20 {
			aggregator.drain(t, s)
			appended += appendBatch(t, s)
		}
		aggregator.drain(t, s)
		stop()
	}

	if aggregator.decisions != appended {
		t.Errorf("the aggregator has %d records, want %d", aggregator.decisions, appended)
	}
}
