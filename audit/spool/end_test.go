package spool_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/internal/fault"
)

func TestTheEndIsTheSameInMemoryAndOnDisk(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if _, err := spool.ReadEnd(dir); !fault.Is(err, fault.NotFound) {
		t.Errorf("an empty directory: %v", err)
	}
	for range 2 { // the second run follows one that was not sent to its end
		s, stop := running(t, config(dir))
		id := durable(t, s, decision(0))
		<-s.Hasten()
		first := read(t, s, nil, id.Run, 2)
		run, _ := audit.ParseRun(id.Run)
		if err := s.Acknowledge(run, 2, first[id.Run].root, nil); err != nil {
			t.Fatal(err)
		}
		durable(t, s, decision(1))
		stop()
		want := spool.End{Run: run, Size: 3, Stored: 2}
		if read, err := spool.ReadEnd(dir); err != nil || read != want || s.End() != want {
			t.Errorf("on disk %+v (%v), in memory %+v, want %+v", read, err, s.End(), want)
		}
	}
}
