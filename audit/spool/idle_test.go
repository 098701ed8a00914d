package spool_test

import (
	"bytes"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/audit"
)

func TestCheckpointsAreSignedEverySecondOrEveryMinuteWhenIdle(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s, stop := startSpool(t, config(t.TempDir()))
		defer stop()

		reader, last := s.Reader(nil), time.Now()
		var previous []byte
		// next returns the next checkpoint, and fails the test unless it comes between least and most after the
		// previous one.
		next := func(what string, least, most time.Duration) audit.Checkpoint {
			t.Helper()
			for {
				item, err := reader.Next(t.Context())
				if err != nil {
					t.Fatal(err)
				}
				// A reader may yield a checkpoint twice: from its segment, and as the latest one.
				if item.Checkpoint == nil || bytes.Equal(item.Checkpoint, previous) {
					continue
				}
				previous = item.Checkpoint
				c, err := audit.Peek(item.Checkpoint)
				if after := time.Since(last); err != nil || after < least || after > most {
					t.Fatalf("%s: checkpoint came after %s with error %v, want it between %s and %s", what, after, err, least, most)
				}
				last = time.Now()
				return c
			}
		}

		acknowledge := func(c audit.Checkpoint) {
			t.Helper()
			if err := s.Acknowledge(c.Run, c.Size, c.Root, nil); err != nil {
				t.Fatal(err)
			}
		}

		next("at the start", 0, time.Second)
		acknowledge(next("while a record waits", time.Second, time.Second))
		for range 3 { // an aggregator would not store an idle checkpoint that comes sooner
			acknowledge(next("idle", time.Minute+time.Millisecond, time.Minute+time.Second))
		}

		appendDurably(t, s, decision(1))
		acknowledge(next("after a record", 0, time.Second))
		s.Gap("billing", "full")
		acknowledge(next("after a request without a record", 0, time.Second))

		time.Sleep(time.Millisecond)
		s.Hasten()
		next("when asked for", 0, time.Millisecond)
	})
}
