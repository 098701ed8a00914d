package spool_test

import (
	"bytes"
	"os"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/internal/fault"
)

func TestLogEndReadFromDiskMatchesLogEndInMemory(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if _, err := spool.ReadEnd(dir); !fault.Is(err, fault.NotFound) {
		t.Errorf("ReadEnd of an empty directory: got error %v, want NotFound", err)
	}

	for range 2 { // the second run follows a run that was not completely shipped
		s, stop := startSpool(t, config(dir))
		id := appendDurably(t, s, decision(0))
		<-s.Hasten()

		first := readUntilProved(t, s, nil, id.Run, 2)
		run, _ := audit.ParseRun(id.Run)
		if err := s.Acknowledge(run, 2, first[id.Run].root, nil); err != nil {
			t.Fatal(err)
		}

		appendDurably(t, s, decision(1))
		stop()
		want := spool.End{Run: run, Size: 3, Stored: 2}
		if read, err := spool.ReadEnd(dir); err != nil || read != want || s.End() != want {
			t.Errorf("end on disk = %+v (error %v), in memory = %+v; want %+v", read, err, s.End(), want)
		}
		if depth, err := spool.ReadDepth(dir); err != nil || depth != s.Depth() || depth == 0 {
			t.Errorf("ReadDepth = %d, %v; want the %d unsent records of all runs", depth, err, s.Depth())
		}
	}
}

// `iapmesh leave` does not know the node's segment_bytes, so it may open the spool with a smaller value.
func TestLastRecordsAreSignedWhenReopenedWithSmallerSegments(t *testing.T) {
	t.Parallel()
	const records = segmentBytes / 64
	dir := t.TempDir()
	large := config(dir)
	large.SegmentBytes *= 8
	s, stop := startSpool(t, large)

	for i := range records {
		if _, err := s.Append(decision(i)); err != nil {
			t.Fatal(err)
		}
	}
	last := appendDurably(t, s, decision(records))
	stop()

	path := segments(t, dir)[0]
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	checkpoint := bytes.LastIndex(data, []byte("iapmesh/audit/v1/"))
	if checkpoint < segmentBytes {
		t.Fatalf("the last checkpoint is at offset %d, want it beyond the smaller segment size", checkpoint)
	}
	clear(data[checkpoint:]) // simulates a crash before the checkpoint was written
	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}

	s, _ = startSpool(t, config(dir))
	readUntilProved(t, s, nil, last.Run, last.Seq+1)
}
