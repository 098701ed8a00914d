package audit

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
)

// Report finishes the verification and returns the result. It reports records that no checkpoint covers as
// unproved, and checks each run against the description in the next run's first record.
func (v *Verifier) Report() Report {
	runs := slices.SortedFunc(maps.Values(v.runs), func(a, b *runState) int {
		return cmp.Or(cmp.Compare(a.report.Node, b.report.Node), cmp.Compare(a.report.Run, b.report.Run))
	})
	for _, s := range runs {
		s.checkBookmark()
		if s.checkSize(s.required, "the node has reported records that are not in the audit log") {
			s.report.Findings[len(s.report.Findings)-1].OnlyReported = true
		}
		s.unproved("no checkpoint covers them")
		s.settled, s.from = s.from, s.next
		s.deleted.explain(s.report.Findings)
		v.checkPrevious(s)
	}

	var r Report
	for len(runs) > 0 {
		n := slices.IndexFunc(runs, func(s *runState) bool { return s.report.Node != runs[0].report.Node })
		if n < 0 {
			n = len(runs)
		}
		listLosses(runs[:n])
		for _, s := range runs[:n] {
			r.Runs = append(r.Runs, s.report)
		}
		runs = runs[n:]
	}
	return r
}

// Require declares that a run has at least size records. This lets Report detect that the end of the run or
// the entire run is missing, which the log alone cannot show. The size must never come from an aggregator.
func (v *Verifier) Require(node string, run Run, size uint64) {
	v.change(node, run, func(s *runState) { s.required, s.signed = size, max(s.signed, size) })
}

// checkSize adds a finding for the missing tail if the run has fewer than size records, and reports whether
// it did.
func (s *runState) checkSize(size uint64, text string) bool {
	s.cutShort = s.cutShort || s.report.Size < size
	if s.next >= size {
		return false
	}
	s.unproved("before records that are missing")
	s.missing(size, text)
	s.from, s.next = size, size
	return true
}

// checkPrevious checks the previous run against the ID, size and root in the first record of s.
func (v *Verifier) checkPrevious(s *runState) {
	name := s.previous["previous_run"]
	if name == "" {
		return
	}

	run, err := ParseRun(name)
	before := v.runs[runKey{s.report.Node, run}]
	size, root := s.previous["previous_size"], s.previous["previous_root"]
	named, sizeErr := strconv.ParseUint(size, 10, 63)
	lost := Loss{Node: s.report.Node, Run: name, ToRun: name, To: named, Since: run.Started(),
		Until: s.times.began}
	switch {
	case size == "0": // the previous run had no durable records
	case err != nil || sizeErr != nil || before == nil:
		s.flag(FindingNoRun, 0, 0, fmt.Sprintf("the previous run, %q with %s records, is not in the audit log",
			name, size))
		if err == nil && sizeErr == nil {
			s.addLoss(lost)
		}
	case s.repeated != nil && *s.repeated <= before.report.Size:
		s.flag(FindingCopied, 0, 0,
			fmt.Sprintf(
				"another process with a copy of the data also wrote to the previous run, %s: this run repeats its "+
					"records starting at %d", name, *s.repeated))
	case before.report.Size > named:
		s.flag(FindingCopied, 0, 0,
			fmt.Sprintf(
				"the previous run, %s, continued for %d records after the data that this run started from was copied",
				name, before.report.Size-named))
	case before.report.Size != named || before.report.Root != root:
		s.flag(FindingNoRun, 0, 0, fmt.Sprintf("the previous run, %s, had %s records; %d of them are verified",
			name, size, before.report.Size))
		if before.report.Size < named { // otherwise the records differ, but none are missing
			before.cutShort = true
			lost.From, lost.Since = before.next, before.times.last
			s.addLoss(lost)
		}
	}
}

// addLoss marks the latest finding as describing records lost from the previous run, and adds l to those
// losses. It skips an l with an empty range, because the previous run's own findings already describe the
// loss.
func (s *runState) addLoss(l Loss) {
	last := &s.report.Findings[len(s.report.Findings)-1]
	last.Lost = true
	if l.From < l.To {
		s.lostBefore = append(s.lostBefore, l)
	}
}
