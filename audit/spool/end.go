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

// End is the position at which a node's log ends. Runs are shipped oldest first, so once an aggregator has
// acknowledged a record of Run, no earlier run is pending.
type End struct {
	Run    audit.Run // the newest run
	Size   uint64    // number of durable records in Run
	Stored uint64    // number of records in Run that an aggregator has acknowledged
}

// End returns the current end of the log. It may be called after Close.
func (s *Spool) End() End {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, seg := range slices.Backward(s.segments) {
		if seg.seqEnd > seg.first { // skip segments without durable records
			return End{Run: seg.run, Size: seg.seqEnd, Stored: min(s.acks[seg.run].Next, seg.seqEnd)}
		}
	}
	return End{Run: s.run}
}

// ReadEnd is like End, but reads the spool directory of a stopped node without modifying it. It returns
// NotFound if the directory has no records, and Invalid if it uses a newer format.
func ReadEnd(dir string) (End, error) {
	names, acks, err := readIndex(dir)
	if err != nil {
		return End{}, err
	}

	for _, name := range slices.Backward(names) {
		seg, err := scanFile(name)
		if err != nil {
			return End{}, fault.New(fault.Unavailable, "read audit spool: %w", err)
		}
		if seg.seqEnd > 0 { // skip preallocated segments that were never used
			// Acknowledged records count as written even if the segment has since been corrupted.
			stored := acks[seg.run.String()].Next
			return End{Run: seg.run, Size: max(seg.seqEnd, stored), Stored: stored}, nil
		}
	}
	return End{}, fault.New(fault.NotFound, "read audit spool: %s has no record", dir)
}

// ReadDepth is like Depth, but reads the spool directory of a stopped node without modifying it. A directory
// that does not exist has no records.
func ReadDepth(dir string) (unsent uint64, err error) {
	names, acks, err := readIndex(dir)
	if err != nil {
		return 0, err
	}

	for _, name := range names {
		seg, err := scanFile(name)
		if err != nil {
			return 0, fault.New(fault.Unavailable, "read audit spool: %w", err)
		}
		if from := max(seg.first, acks[seg.run.String()].Next); seg.seqEnd > from {
			unsent += seg.seqEnd - from
		}
	}
	return unsent, nil
}

// readIndex returns the paths of a spool's segments, oldest first, and its acknowledgements.
func readIndex(dir string) (segments []string, acks acksFile, err error) {
	if err := fileformat.CheckFile(filepath.Join(dir, ownerFile), formatVersion); err != nil {
		return nil, nil, fmt.Errorf("read audit spool: %w", err)
	}

	acks = acksFile{}
	if err := readJSON(filepath.Join(dir, "acks"), &acks); err != nil {
		return nil, nil, fmt.Errorf("read audit spool: %w", err)
	}

	segments, err = filepath.Glob(filepath.Join(dir, "*.segment")) // Glob sorts the names
	if err != nil {
		return nil, nil, fmt.Errorf("read audit spool: %w", err)
	}
	return segments, acks, nil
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
