package audit

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// Loss is a missing range of a node's log, from record From of Run up to but not including record To of
// ToRun. If the two runs differ, the number of missing records is unknown and may be zero.
type Loss struct {
	Node  string `json:"node"`
	Run   string `json:"run"` // empty if the loss starts at the beginning of the node's log
	From  uint64 `json:"from"`
	ToRun string `json:"to_run"` // EndOfLog if the loss extends to the end of the node's log
	To    uint64 `json:"to"`
	// Unproved indicates that the records are stored, but the data needed to verify them is lost.
	Unproved bool `json:"unproved,omitempty"`
	// Since and Until bound when the records were written, by the node's clock. They are zero if unknown.
	Since time.Time `json:"since,omitzero"`
	Until time.Time `json:"until,omitzero"`
	// Unconfirmed indicates that the loss ends after the last record that the node has signed, so the only
	// evidence for it comes from an aggregator.
	Unconfirmed bool   `json:"unconfirmed,omitempty"`
	Accepted    string `json:"accepted,omitempty"` // ID of the acceptance that covers the loss
}

// EndOfLog is a sentinel run ID that sorts after every real run.
const EndOfLog = "ffffffffffffffff"

// MaxAccepted is the maximum number of losses in one acceptance.
const MaxAccepted = 5000

// position is the location of a record in its node's log.
type position struct {
	run string
	seq uint64
}

func (p position) compare(o position) int {
	return cmp.Or(cmp.Compare(p.run, o.run), cmp.Compare(p.seq, o.seq))
}

func (l Loss) start() position { return position{l.Run, l.From} }
func (l Loss) end() position   { return position{l.ToRun, l.To} }

func (l Loss) between(start, end position) Loss {
	l.Run, l.From, l.ToRun, l.To = start.run, start.seq, end.run, end.seq
	return l
}

// Count returns the number of lost records, or 0 if it is unknown.
func (l Loss) Count() uint64 {
	if l.Run != l.ToRun {
		return 0
	}
	return l.To - l.From
}

// String describes the loss, without naming the node.
func (l Loss) String() string {
	what := l.records()
	switch {
	case !l.Since.IsZero() && !l.Until.IsZero():
		what += fmt.Sprintf(", written between %s and %s", phrase.Time(l.Since), phrase.Time(l.Until))
	case !l.Since.IsZero():
		what += ", written after " + phrase.Time(l.Since)
	case !l.Until.IsZero():
		what += ", written before " + phrase.Time(l.Until)
	}
	if l.Unproved {
		what += ": stored, but the proof is lost"
	}
	return what
}

func (l Loss) records() string {
	switch n := l.Count(); {
	case n == 1:
		return fmt.Sprintf("1 record of run %s (number %d)", l.Run, l.From)
	case n > 1:
		return fmt.Sprintf("%d records of run %s (numbers %d to %d)", n, l.Run, l.From, l.To-1)
	}

	what := "all runs"
	if l.Run != "" {
		what = fmt.Sprintf("run %s from number %d, and all runs after it", l.Run, l.From)
	}
	switch {
	case l.ToRun == EndOfLog:
	case l.To > 0:
		what += fmt.Sprintf(" up to number %d of run %s", l.To-1, l.ToRun)
	default:
		what += " before run " + l.ToRun
	}
	return "an unknown number of records, if any (" + what + ")"
}

// LossID returns a hash of 16 hexadecimal digits that identifies a list of losses. It ignores their times.
func LossID(losses []Loss) string {
	h := sha256.New()
	for _, l := range losses {
		fmt.Fprintln(h, l.Node, l.Run, l.From, l.ToRun, l.To, l.Unproved)
	}
	return fmt.Sprintf("%x", h.Sum(nil)[:8])
}

// Cover splits losses at the boundaries of the accepted losses, and sets Accepted on each part that an
// accepted loss contains. Accepting unproved records also covers their later disappearance, since retention
// may delete them. The reverse does not hold: records that were accepted as missing must not reappear without
// a proof.
func Cover(losses, accepted []Loss) []Loss {
	for _, a := range accepted {
		var parts []Loss
		for _, l := range losses {
			start := slices.MaxFunc([]position{l.start(), a.start()}, position.compare)
			end := slices.MinFunc([]position{l.end(), a.end()}, position.compare)
			if !l.Open() || l.Node != a.Node || l.Unproved && !a.Unproved || start.compare(end) >= 0 {
				parts = append(parts, l)
				continue
			}

			covered := l.between(start, end)
			covered.Accepted = a.Accepted
			for _, part := range []Loss{l.between(l.start(), start), covered, l.between(end, l.end())} {
				if part.start() != part.end() {
					parts = append(parts, part)
				}
			}
		}
		losses = parts
	}
	return losses
}

// Accept applies the losses that an owner has accepted, each of which has its acceptance ID in Accepted. If
// they cover all of a node's losses, the findings that only describe those losses are marked as accepted, and
// Finding.Alarming returns false for them.
func (r Report) Accept(accepted []Loss) {
	byNode, open := map[string][]Loss{}, map[string]bool{}
	for _, l := range accepted {
		byNode[l.Node] = append(byNode[l.Node], l)
	}

	for i := range r.Runs {
		run := &r.Runs[i]
		if len(run.Losses) > 0 {
			run.Losses = Cover(run.Losses, byNode[run.Node])
		}
		open[run.Node] = open[run.Node] || slices.ContainsFunc(run.Losses, Loss.Open)
	}

	for _, run := range r.Runs {
		for i := range run.Findings {
			f := &run.Findings[i]
			f.Accepted = f.Lost && !open[run.Node] && len(byNode[run.Node]) > 0
		}
	}
}

// Open reports whether the loss has not been accepted.
func (l Loss) Open() bool { return l.Accepted == "" }

// Losses returns all losses, in the order of the runs.
func (r Report) Losses() []Loss {
	var all []Loss
	for _, run := range r.Runs {
		all = append(all, run.Losses...)
	}
	return all
}

// listLosses derives losses from the findings of one node's runs, which must be sorted oldest first. Each
// run's report receives the run's own losses and any losses between the previous run and this run.
func listLosses(runs []*runState) {
	// signed is the position after the last record that the node has signed. settled is the position up to
	// which the earlier runs' records are either verified or reported as lost.
	var signed, settled position
	var settledAt time.Time
	for _, s := range runs {
		if s.signed > 0 {
			signed = position{s.report.Run, s.signed}
		}
	}

	for _, s := range runs {
		losses := slices.Concat(s.lostBefore, s.ownLosses())
		// A run's first record identifies the previous run. If that record is missing, the chain is broken and
		// entire runs may be lost.
		if at := slices.IndexFunc(losses, func(l Loss) bool { return l.From == 0 && !l.Unproved }); at >= 0 &&
			settled.run < losses[at].Run {
			gap := Loss{Node: s.report.Node, Since: settledAt, Until: losses[at].Since}
			losses = slices.Insert(losses, at, gap.between(settled, losses[at].start()))
		}

		for i := range losses {
			losses[i].Unconfirmed = losses[i].end().compare(signed) > 0
		}
		s.report.Losses = losses
		settled, settledAt = position{s.report.Run, s.settled}, s.times.last
	}
}

// ownLosses returns the losses among the run's own records, merging adjacent ranges. It sets Lost on the
// corresponding findings.
func (s *runState) ownLosses() (losses []Loss) {
	for i := range s.report.Findings {
		f := &s.report.Findings[i]
		if f.Kind != FindingMissing && f.Kind != FindingUnproved {
			continue
		}
		// Records after the last checkpoint are normally just unproved. They count as lost if the next run shows
		// that the node had signed them.
		f.Lost = f.Kind == FindingMissing || f.To > s.deleted.before && (f.From < s.settled || s.cutShort)
		if f.Lost {
			losses = append(losses, Loss{Node: f.Node, Run: f.Run, From: f.From, ToRun: f.Run, To: f.To,
				Unproved: f.Kind == FindingUnproved, Since: f.Since, Until: f.Until})
		}
	}

	slices.SortStableFunc(losses, func(a, b Loss) int { return cmp.Compare(a.From, b.From) })
	var joined []Loss
	for _, l := range losses {
		if n := len(joined) - 1; n >= 0 && joined[n].To == l.From && joined[n].Unproved == l.Unproved {
			joined[n].To, joined[n].Until = l.To, l.Until
		} else {
			joined = append(joined, l)
		}
	}
	return joined
}
