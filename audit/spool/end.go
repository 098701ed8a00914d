package spool

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fileformat"
)

// End is how far the log of a node reaches. Runs are sent oldest first, so once an aggregator has
// acknowledged a record of Run, no earlier run waits.
type End struct {
	Run    audit.Run // the newest
	Size   uint64    // how many of its records are durable
	Stored uint64    // how many of them an aggregator has acknowledged
}

// End says how far the log reaches now. It also answers after Close.
func (s *Spool) End() End {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, seg := range slices.Backward(s.segments) {
		if seg.seqEnd > seg.first { // else nothing in it is durable yet
			return End{Run: seg.run, Size: seg.seqEnd, Stored: min(s.acks[seg.run].Next, seg.seqEnd)}
		}
	}
	return End{Run: s.run}
}

// ReadEnd is End for the directory of a node that does not run. It changes nothing. Errors: NotFound if the
// directory has no record, Invalid if it has a newer format.
func ReadEnd(dir string) (End, error) {
	if err := fileformat.CheckFile(filepath.Join(dir, ownerFile), formatVersion); err != nil {
		return End{}, fmt.Errorf("read audit spool: %w", err)
	}
	acks := acksFile{}
	if err := readJSON(filepath.Join(dir, "acks"), &acks); err != nil {
		return End{}, fmt.Errorf("read audit spool: %w", err)
	}
	names, err := filepath.Glob(filepath.Join(dir, "*.segment")) // sorted
	if err != nil {
		return End{}, fmt.Errorf("read audit spool: %w", err)
	}
	for _, name := range slices.Backward(names) {
		seg, err := scanFile(name)
		if err != nil {
			return End{}, fault.New(fault.Unavailable, "read audit spool: %w", err)
		}
		if seg.seqEnd > 0 { // else it was prepared and never used
			// What was acknowledged was written, also if the segment is damaged now.
			stored := acks[seg.run.String()].Next
			return End{Run: seg.run, Size: max(seg.seqEnd, stored), Stored: stored}, nil
		}
	}
	return End{}, fault.New(fault.NotFound, "read audit spool: %s has no record", dir)
}

func scanFile(name string) (*segment, error) {
	f, err := os.Open(name)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	seg := &segment{path: name, file: f}
	_, err = seg.scan(func(*segment, audit.Frame) {})
	return seg, err
}
