package audit

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Bookmark is what a Verifier knew of a run at its last verified checkpoint. Another Verifier can go on from
// there. It believes the bookmark, so this must never come from an aggregator.
type Bookmark struct {
	RunReport                   // with the findings up to there
	Edge      []byte            `json:"edge"`               // the body of the edge frame at Size
	Previous  map[string]string `json:"previous,omitempty"` // how the first record names the run before it
	Repeated  *uint64           `json:"repeated,omitempty"` // the first record of that run which this one repeats
	// The records before this one were deleted, when, and when the node had signed them.
	DeletedBefore uint64    `json:"deleted_before,omitempty"`
	DeletedAt     time.Time `json:"deleted_at,omitzero"`
	DeletedSigned time.Time `json:"deleted_signed,omitzero"`
}

// mark is how far a run was at its last verified checkpoint.
type mark struct {
	report RunReport // its Findings are a prefix of the run's
	tree   *Tree     // nil: there is no such checkpoint
}

// span is the records from ≤ seq < to.
type span struct{ from, to uint64 }

// setMark notes a checkpoint that was verified.
func (s *runState) setMark() {
	if len(s.leaves) == 0 { // else records are counted that it does not cover
		s.mark = mark{s.report, s.tree.Clone()}
	}
}

// Bookmarks returns one for each run that has a verified checkpoint, by node and run. Call it after Report.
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
			f.To, f.Lost, f.Accepted = min(f.To, b.Size), false, false // findEach may have gone on with it
		}
		all = append(all, b)
	}
	return all
}

// Resume begins a run at a bookmark, before any frame of it is added. Frames before the bookmark are not
// checked again. Its records must still be stored: those are missing that neither Add nor Skipped names.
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

// Expect has a run read from its beginning, and requires that it reaches the bookmark with the same records.
// So it finds what the log alone cannot show: that the newest records are gone.
func (v *Verifier) Expect(b Bookmark) error {
	run, _, err := b.open()
	if err == nil {
		v.change(b.Node, run, func(s *runState) { s.expected, s.signed = &b.RunReport, b.Size })
	}
	return err
}

// denies reports whether r, which may be nil, has proved another root for this size.
func (r *RunReport) denies(size uint64, root Hash) bool {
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

// Skipped takes an aggregator's word that it still stores the records from ≤ seq < to of a run that was
// resumed, or has deleted them for their age.
func (v *Verifier) Skipped(node string, run Run, from, to uint64) {
	if v.runs[runKey{node, run}] != nil {
		v.change(node, run, func(s *runState) { s.stored(from, to) })
	}
}

func (s *runState) stored(from, to uint64) {
	switch n := len(s.kept) - 1; {
	case from >= min(to, s.resumed):
	case n >= 0 && s.kept[n].from <= from && from <= s.kept[n].to:
		s.kept[n].to = max(s.kept[n].to, to)
	default:
		s.kept = append(s.kept, span{from, to})
	}
}

// beforeBookmark reports whether an earlier verification has covered the frame.
func (s *runState) beforeBookmark(f Frame) bool {
	switch {
	case s.resumed == 0:
		return false
	case f.Kind == RecordFrame:
		s.stored(f.Seq, f.Seq+1)
		return f.Seq < s.resumed
	case !f.DeletedAt().IsZero():
		s.stored(0, f.Seq)
	}
	return f.Seq <= s.resumed
}

// holdToBookmark finds the records that an earlier verification has proved, and that are gone since.
func (s *runState) holdToBookmark() {
	const text = "previously verified records are no longer in the audit log"
	if e := s.expected; e != nil && s.holdTo(e.Size, text) {
		s.date(e.At)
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
			s.find(FindingMissing, next, k.from, text)
		}
		next = max(next, k.to)
	}
}
