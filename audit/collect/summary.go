package collect

import (
	"bytes"
	"cmp"
	"context"
	"maps"
	"slices"
	"strconv"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/internal/index"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Limits on the size of a summary, which prevent a malicious node from exhausting the aggregator's memory.
const (
	maxSummaryKeys     = 1024
	maxSummaryRows     = 4096 // decision counts per key
	maxSummarySubjects = 1000 // subjects per key
)

// Summarize counts the activity under the given provisioning keys, and returns each node's newest checkpoint
// to show how recent its stored log is.
func (a *Aggregator) Summarize(
	ctx context.Context, req *iapmeshv1.SummarizeRequest,
) (*iapmeshv1.SummarizeResponse, error) {
	var f Filter
	if t := req.GetFrom(); t != nil {
		f.From = t.AsTime()
	}
	if t := req.GetTo(); t != nil {
		f.To = t.AsTime()
	}

	if req.GetRefusals() {
		counts, err := a.refusals(ctx, f, req.GetCopies())
		return &iapmeshv1.SummarizeResponse{Refusals: counts, FilterVersion: auditfacts.FilterVersion},
			fault.ToStatus(err)
	}

	wanted := map[string]bool{}
	for _, key := range req.GetProvisioningKeys() {
		wanted[key] = true
	}
	if n := len(wanted); n == 0 || n > maxSummaryKeys || wanted[""] {
		return nil, fault.ToStatus(fault.New(fault.Invalid,
			"summarize: got %d provisioning keys: expected 1 to %d, none of them empty", n, maxSummaryKeys))
	}

	var counts map[string]*activity
	s, err := a.search(ctx, f, req.GetCopies(), func(s *search) error {
		counts = map[string]*activity{}
		ranges := []index.Range{beginning(termRoute).Range, beginning(termSubject).Range,
			beginning(termKeyUse).Range}
		return s.tally(ranges, func(term []byte, n uint64) { count(counts, wanted, term, n) })
	})
	if err != nil {
		return nil, fault.ToStatus(err)
	}
	defer s.close()

	out := &iapmeshv1.SummarizeResponse{Checkpoints: map[string][]byte{},
		FilterVersion: auditfacts.FilterVersion}
	for _, key := range slices.Sorted(maps.Keys(counts)) {
		out.Keys = append(out.Keys, counts[key].message(key))
	}

	for _, pieces := range s.nodes {
		var newest time.Time
		for _, copies := range []bool{false, true} {
			note, err := s.newestCheckpoint(pieces, copies)
			if err != nil {
				return nil, fault.ToStatus(err)
			}
			if c, _ := audit.Peek(note); note != nil && !c.Time.Before(newest) { // the caller verifies the checkpoint
				out.Checkpoints[pieces[0].lane.node], newest = note, c.Time
			}
		}
	}
	return out, nil
}

// newestCheckpoint returns the last checkpoint that a node sent to this aggregator or, if copies is true, the
// last checkpoint among the copies. It returns nil if there is none.
func (s *search) newestCheckpoint(pieces []*piece, copies bool) ([]byte, error) {
	for _, p := range slices.Backward(pieces) {
		if copied := p.lane.lane != firstHand; copied != copies {
			continue
		}
		p.lane.mu.Lock()
		note := p.lane.latest // an idle node's latest checkpoint may not be on disk
		p.lane.mu.Unlock()
		if note != nil {
			return note, nil
		}
		if note, err := s.lastCheckpoint(p); note != nil || err != nil {
			return note, err
		}
	}
	return nil, nil
}

// lastCheckpoint returns the last checkpoint in a piece, or nil.
func (s *search) lastCheckpoint(p *piece) ([]byte, error) {
	if p.index != nil {
		if layout, err := p.index.Layout(p.part); err == nil {
			return layout.Note, nil
		}
	}
	w := walker{recordReader: *p.reader, cursor: cursor{run: p.lane.run}}
	err := w.walk(s.ctx, p.segment, func([]byte) bool { return false }, func(row) error { return nil })
	return w.layout.Note, err
}

// activity summarizes what was done under one provisioning key.
type activity struct {
	signIns, refused uint64
	decisions        map[decisionKind]uint64
	subjects         map[string]bool
	moreSubjects     bool

	joins, joinsRefused, callsRefused uint64
}

type decisionKind struct{ route, decision, by string }

// count adds n records with the given term to the activity of the keys in the term. A route or subject term
// contains two keys: the key of the node that served the request, and the key of the node that minted the
// session.
func count(counts map[string]*activity, wanted map[string]bool, term []byte, n uint64) {
	values := valuesOf(term[1:])
	var serving, minting []byte
	var action string
	switch term[0] {
	case termKeyUse:
		times, _ := strconv.ParseUint(string(values[2]), 10, 64) // cannot fail, since termList.of wrote it
		serving, minting, action, n = values[0], values[0], string(values[1]), n*times
	case termSubject:
		serving, minting, action = values[1], values[2], string(values[3])
	default:
		serving, minting, action = values[2], values[3], string(values[4])
	}

	add := func(key []byte, by string) {
		if !wanted[string(key)] || action == noActivity {
			return
		}
		k := counts[string(key)]
		if k == nil {
			k = &activity{decisions: map[decisionKind]uint64{}, subjects: map[string]bool{}}
			counts[string(key)] = k
		}
		if term[0] == termSubject {
			k.addSubject(values[0])
		} else {
			k.add(action, decisionKind{string(values[0]), string(values[1]), by}, n)
		}
	}
	if bytes.Equal(serving, minting) {
		add(serving, "both")
		return
	}
	add(serving, "serving")
	add(minting, "minting")
}

func (k *activity) add(action string, kind decisionKind, n uint64) {
	switch action {
	case decided:
		if _, known := k.decisions[kind]; !known && len(k.decisions) >= maxSummaryRows {
			kind = decisionKind{}
		}
		k.decisions[kind] += n
	case refusedAtSignIn:
		k.refused += n
	case signedIn:
		k.signIns += n
	case joined:
		k.joins += n
	case refusedAtJoin:
		k.joinsRefused += n
	case refusedCall:
		k.callsRefused += n
	}
}

func (k *activity) addSubject(subject []byte) {
	switch {
	case k.subjects[string(subject)]:
	case len(k.subjects) < maxSummarySubjects:
		k.subjects[string(subject)] = true
	default:
		k.moreSubjects = true
	}
}

func (k *activity) message(key string) *iapmeshv1.KeyActivity {
	out := &iapmeshv1.KeyActivity{
		ProvisioningKey: key, SignIns: k.signIns, SignInsRefused: k.refused,
		Subjects: slices.Sorted(maps.Keys(k.subjects)), MoreSubjects: k.moreSubjects,
		Joins: k.joins, JoinsRefused: k.joinsRefused, CallsRefused: k.callsRefused,
	}
	for kind, n := range k.decisions {
		out.Decisions = append(out.Decisions,
			&iapmeshv1.DecisionCount{Route: kind.route, Decision: kind.decision, By: kind.by, Records: n})
	}
	slices.SortFunc(out.Decisions, func(a, b *iapmeshv1.DecisionCount) int {
		return cmp.Or(cmp.Compare(a.Route, b.Route), cmp.Compare(a.Decision, b.Decision), cmp.Compare(a.By, b.By))
	})
	return out
}
