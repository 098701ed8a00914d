package audit

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Bookmark is a Verifier's saved state for one run, as of the run's last verified checkpoint. Another
// Verifier can resume from it. A bookmark is trusted, so it must never come from an aggregator.
type Bookmark struct {
	RunReport                   // includes the findings up to the checkpoint
	Edge      []byte            `json:"edge"`               // the body of the edge frame at Size
	Previous  map[string]string `json:"previous,omitempty"` // the previous run, as described by the first record
	// Repeated is the sequence number of the first record of the previous run that this run has written again,
	// or nil if there is none.
	Repeated *uint64 `json:"repeated,omitempty"`
	// Records before DeletedBefore were deleted at DeletedAt. The node had signed them by DeletedSigned.
	DeletedBefore uint64    `json:"deleted_before,omitempty"`
	DeletedAt     time.Time `json:"deleted_at,omitzero"`
	DeletedSigned time.Time `json:"deleted_signed,omitzero"`
}

// mark is the state of a run at its last verified checkpoint.
type mark struct {
	report RunReport // its Findings are a prefix of the run's findings
	tree   *Tree     // nil if no checkpoint has been verified
}

// span is the half-open range of sequence numbers [from, to).
type span struct{ from, to uint64 }

// setMark saves the run's state after a checkpoint has been verified.
func (s *runState) setMark() {
	// Skip the mark if records follow the checkpoint, because the report already counts them.
	if len(s.leaves) == 0 {
		s.mark = mark{s.report, s.tree.Clone()}
	}
}

// Bookmarks returns a bookmark for each run that has a verified checkpoint, sorted by node and run. Call it
// after Report.
func (v *Verifier) Bookmarks() (all []Bookmark) {
	for _, k := range slices.SortedFunc(maps.Keys(v.runs), func(a, b runKey) int {
		return cmp.Or(cmp.Compare(a.node, b.node), cmp.Compare(a.run, b.run))
	}) {
		s := v.runs[k]
		if s.mark.tree == nil {
			continue
		}
		b := Bookmark{RunReport: s.mark.report, Edge: EdgeOf(k.run, s.mark.tree).Body, Repeated: s.repeated,
			Previous: map[string]string{}, DeletedBefore: s.deleted.before, DeletedAt: s.deleted.at,
			DeletedSigned: s.deleted.signed}
		for _, name := range []string{"previous_run", "previous_size", "previous_root"} {
			if value, ok := s.previous[name]; ok && b.Size > 0 {
				b.Previous[name] = value
			}
		}

		b.Earlier, b.Findings = 0, slices.Clone(s.report.Findings[:len(b.Findings)])
		for i := range b.Findings {
			f := &b.Findings[i]
			// flagEach may have extended the finding past the bookmark.
			f.To, f.Lost, f.Accepted = min(f.To, b.Size), false, false
		}
		all = append(all, b)
	}
	return all
}

// Resume starts verifying a run from a bookmark. Call it before adding any frame of the run. Frames before
// the bookmark are not verified again, but their records must still be stored: a record that is passed to
// neither Add nor Skipped is reported as missing.
func (v *Verifier) Resume(b Bookmark) error {
	run, tree, err := b.open()
	if err != nil {
		return err
	}

	v.change(b.Node, run, func(s *runState) {
		found := s.report.Findings
		s.report = b.RunReport
		s.report.Earlier, s.report.Findings = b.Records, slices.Clone(b.Findings)
		s.tree, s.from, s.next, s.resumed, s.signed = tree, b.Size, b.Size, b.Size, b.Size
		s.roots[b.Size], s.previous, s.repeated = tree.Root(), b.Previous, b.Repeated
		s.deleted = deletion{before: b.DeletedBefore, at: b.DeletedAt, signed: b.DeletedSigned}
		s.times.last, s.times.grown, s.dated = b.At, b.At, len(b.Findings)
		s.times.clockReported = slices.ContainsFunc(b.Findings,
			func(f Finding) bool { return f.Kind == FindingClock })
		s.setMark()
		s.report.Findings = append(s.report.Findings, found...)
	})
	return nil
}

// Expect makes verification check that a run still contains the records that the bookmark covers. The run
// must be verified from its start. This detects the removal of the newest records, which the log alone cannot
// show.
func (v *Verifier) Expect(b Bookmark) error {
	run, _, err := b.open()
	if err == nil {
		v.change(b.Node, run, func(s *runState) { s.expected, s.signed = &b.RunReport, b.Size })
	}
	return err
}

// contradicts reports whether r has verified a different root at the given tree size. r may be nil.
func (r *RunReport) contradicts(size uint64, root Hash) bool {
	return r != nil && r.Size == size && r.Root != fmt.Sprintf("%x", root[:])
}

func (b *Bookmark) open() (Run, *Tree, error) {
	run, err := ParseRun(b.Run)
	if err != nil {
		return 0, nil, err
	}
	tree, err := Frame{Kind: EdgeFrame, Run: run, Seq: b.Size, Body: b.Edge}.Tree()
	if err != nil || fmt.Sprintf("%x", tree.Root()) != b.Root {
		return 0, nil, fault.New(fault.Invalid, "the bookmark of run %s is damaged", run)
	}
	return run, tree, nil
}

// Skipped records an aggregator's claim that it still stores the records [from, to) of a resumed run, or has
// deleted them because of their age. The claim is not verified.
func (v *Verifier) Skipped(node string, run Run, from, to uint64) {
	if v.runs[runKey{node, run}] != nil {
		v.change(node, run, func(s *runState) { s.markStored(from, to) })
	}
}

func (s *runState) markStored(from, to uint64) {
	switch n := len(s.kept) - 1; {
	case from >= min(to, s.resumed):
	case n >= 0 && s.kept[n].from <= from && from <= s.kept[n].to:
		s.kept[n].to = max(s.kept[n].to, to)
	default:
		s.kept = append(s.kept, span{from, to})
	}
}

// beforeBookmark reports whether an earlier verification already covered the frame.
func (s *runState) beforeBookmark(f Frame) bool {
	switch {
	case s.resumed == 0:
		return false
	case f.Kind == RecordFrame:
		s.markStored(f.Seq, f.Seq+1)
		return f.Seq < s.resumed
	case !f.DeletedAt().IsZero():
		s.markStored(0, f.Seq)
	}
	return f.Seq <= s.resumed
}

// checkBookmark reports records as missing if an earlier verification covered them but they are no longer in
// the log.
func (s *runState) checkBookmark() {
	const text = "previously verified records are no longer in the audit log"
	if e := s.expected; e != nil && s.checkSize(e.Size, text) {
		s.setUntil(e.At)
	}
	if s.resumed == 0 {
		return
	}

	known := append(s.kept, span{s.resumed, s.resumed}) //nolint:gocritic // kept is not used again
	for _, f := range s.report.Findings {
		if f.Kind == FindingMissing || f.Kind == FindingDeleted {
			known = append(known, span{f.From, f.To})
		}
	}
	slices.SortFunc(known, func(a, b span) int { return cmp.Compare(a.from, b.from) })

	next := uint64(0)
	for _, k := range known {
		if next < k.from && next < s.resumed {
			s.flag(FindingMissing, next, k.from, text)
		}
		next = max(next, k.to)
	}
}
