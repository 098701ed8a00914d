package collect

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/verify"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A file that is missing when the aggregator starts leaves no trace except a gap in the log. A gap becomes a
// loss if it is still there on the next check, after its records were requested from the other aggregators.

const (
	// firstsPerCheck is the maximum number of runs whose first record is read in one check, newest runs first.
	firstsPerCheck = 16
	// repeatsWithin is the number of records at the start of a run that are checked for repeats of the previous
	// run's records.
	repeatsWithin = 16
)

// gaps is the state that the Scrubber keeps between checks for gaps.
type gaps struct {
	asked inventory // records that were requested from the other aggregators but not received
	// previous holds the end of the previous run, according to each run's first record, or zero if there is no
	// previous run.
	previous map[runKey]audit.ID
}

// findLosses updates the list of lost records.
func (s *Scrubber) findLosses(ctx context.Context) error {
	if s.a.bucket.checkCurrent() != nil {
		return nil //nolint:nilerr // BucketTrouble says why
	}
	known, caughtUp := inventoryOf(s.state.Lost), s.cfg.Whole() && s.copier.caughtUp()
	if len(known) == 0 && !caughtUp {
		return nil
	}

	missing, err := s.missing(known)
	if err == nil {
		missing, err = s.unaccepted(ctx, missing)
	}
	if err != nil {
		return err
	}

	var lost, toAsk []audit.Loss
	for _, l := range missing {
		k, _ := parseRunKey(l.Node, l.Run) // cannot fail, since the values came from a runKey
		switch {
		case known[k].overlap(l.From, l.To), caughtUp && s.gaps.asked[k].overlap(l.From, l.To):
			lost = append(lost, l)
		case caughtUp:
			toAsk = append(toAsk, l)
		}
	}

	s.noteLost(lost)
	s.gaps.asked = inventoryOf(toAsk)
	for _, peer := range s.copier.cfg.Peers() {
		for k, wanted := range s.gaps.asked {
			if err := s.ask(ctx, peer, k, wanted, nil); err != nil {
				s.gaps.asked = nil
				return err
			}
		}
	}
	return nil
}

func (s *Scrubber) noteLost(lost []audit.Loss) {
	if slices.Equal(lost, s.state.Lost) {
		return
	}
	if len(s.state.Lost) == 0 {
		s.state.LostSince = s.a.cfg.Now().UTC()
		s.a.cfg.Logger.Error("audit records are lost, and no other aggregator has them: run iapmesh verify audit")
	}
	s.state.Lost = lost
	s.save()
}

// missing returns the records that are known to have been stored but are not in any segment. The records in
// the earlier argument count as having been stored. Records lost from a damaged segment are excluded, because
// the damage list tracks them.
func (s *Scrubber) missing(earlier inventory) ([]audit.Loss, error) {
	runs, err := s.a.storedRuns("")
	if err != nil {
		return nil, err
	}

	held, wanted := inventory{}, maps.Clone(earlier)
	for _, d := range s.a.archive.damage.open() {
		held[d.run()] = union(held[d.run()], d.Bad)
	}

	deletedIn := map[string]audit.Run{} // for each node, the last run from which retention deleted records
	forked, firsts := map[runKey]bool{}, 0
	slices.SortStableFunc(runs, func(x, y []*runLog) int { return cmp.Compare(y[0].run, x[0].run) })
	for _, lanes := range runs {
		stretches, err := stretchesIn(lanes)
		if err != nil {
			return nil, err
		}

		k, h := runKey{lanes[0].node, lanes[0].run, firstHand}, holdingOf(stretches)
		held[k], forked[k] = union(held[k], h.accounted()), lanes[0].hasForked()
		for _, st := range stretches {
			wanted[k] = union(wanted[k], ranges{{0, st.next}})
		}
		if h.deleted > 0 {
			deletedIn[k.node] = max(deletedIn[k.node], k.run)
		}

		if _, read := s.gaps.previous[k]; !read && firsts < firstsPerCheck && h.records.overlap(0, 1) {
			firsts++
			if s.gaps.previous[k], err = previousRun(stretches); err != nil {
				delete(s.gaps.previous, k)
			}
		}
		end := s.gaps.previous[k]
		wanted.addBefore(k.node, end.Run, end.Seq)
	}

	for _, end := range s.cfg.Acknowledged() {
		wanted.addBefore(end.Node, end.Run, end.Seq)
	}
	for id, log := range s.unfinished { // these nodes will send no more records
		wanted.addBefore(id, log.node.AuditLogEnd.GetRun(), log.node.AuditLogEnd.GetSize())
	}

	// An owner can accept only the losses that verification lists, so ignore the runs for which it might not
	// list them.
	maps.DeleteFunc(wanted, func(k runKey, _ ranges) bool {
		_, unknown := s.a.cfg.NodeKey(k.node)
		_, stored := held[k]
		return unknown != nil || forked[k] || !stored && k.run < deletedIn[k.node]
	})
	return wanted.without(held), nil
}

// previousRun reads the first records of a run and returns the position that the previous run must reach.
func previousRun(stretches []laneStretch) (end audit.ID, err error) {
	at := slices.IndexFunc(stretches, func(st laneStretch) bool { return st.first == 0 && st.next > 0 })
	c := cursor{run: stretches[at].lane.run, segments: []segment{stretches[at].segment}}
	defer c.close()
	for {
		f, err := c.next()
		if errors.Is(err, io.EOF) || f.Seq >= repeatsWithin {
			return end, nil
		}
		if err != nil {
			return end, err
		}

		r, err := audit.Decode(f.Body)
		switch {
		case err != nil || f.Kind != audit.RecordFrame:
		case f.Seq == 0 && r.Kind == audit.KindRun:
			end.Run = r.Detail["previous_run"]
			end.Seq, _ = strconv.ParseUint(r.Detail["previous_size"], 10, 63) // absent in a node's first run
		// If an aggregator refused some records of the previous run, this run repeats them. The previous run only
		// has to reach the first repeated record.
		default:
			if of, err := audit.ParseID(r.Detail["of"]); err == nil && of.Run == end.Run {
				end.Seq = min(end.Seq, of.Seq)
			}
		}
	}
}

// forgetVanished clears the warning about objects that vanished from the bucket, once their loss has been
// accepted.
func (s *Scrubber) forgetVanished(ctx context.Context) error {
	b := s.a.bucket
	if b == nil {
		return nil
	}
	for _, p := range b.vanishedObjects() {
		held := inventory{runKey{p.node, p.run, firstHand}: ranges{{p.first, p.next}}}
		open, err := s.unaccepted(ctx, held.without(nil))
		if err != nil {
			return err
		}
		if len(open) == 0 && p.first < p.next {
			b.noteVanished(p, false)
		}
	}
	return nil
}

// unaccepted returns the losses that no owner has accepted.
func (s *Scrubber) unaccepted(ctx context.Context, losses []audit.Loss) (open []audit.Loss, err error) {
	if len(losses) == 0 {
		return nil, nil
	}
	if s.accepted == nil {
		acceptances, err := s.cfg.Accepted(ctx)
		if err != nil {
			return nil, err
		}
		s.accepted = map[string][]audit.Loss{}
		for _, l := range verify.AcceptedRanges(acceptances) {
			s.accepted[l.Node] = append(s.accepted[l.Node], l)
		}
	}
	for _, l := range losses {
		open = append(open, audit.Cover([]audit.Loss{l}, s.accepted[l.Node])...)
	}
	return slices.DeleteFunc(open, func(l audit.Loss) bool { return !l.Open() }), nil
}

// inventoryOf converts losses to an inventory. Each loss must be within a single run.
func inventoryOf(losses []audit.Loss) inventory {
	inv := inventory{}
	for _, l := range losses {
		if k, err := parseRunKey(l.Node, l.Run); err == nil {
			inv[k] = union(inv[k], ranges{{l.From, l.To}})
		}
	}
	return inv
}

// caughtUp reports whether the last round with every peer left nothing to copy.
func (c *Copier) caughtUp() bool {
	names := c.cfg.Peers()
	c.mu.Lock()
	defer c.mu.Unlock()
	behind := func(name string) bool { return c.peers[name] == nil || !c.peers[name].done }
	return !slices.ContainsFunc(names, behind)
}

// findUnfinishedLogs updates the set of nodes whose logs may be missing their end. A node is only considered
// overdue from the second check onward, because a node that was just removed may still deliver its log.
func (s *Scrubber) findUnfinishedLogs() {
	if s.cfg.Unfinished == nil {
		return
	}

	previous := s.unfinished
	s.unfinished = map[string]unfinishedLog{}
	for _, n := range s.cfg.Unfinished() {
		s.unfinished[n.Id] = unfinishedLog{node: n, overdue: previous[n.Id].node != nil}
	}
}

type unfinishedLog struct {
	node    *iapmeshv1.Node
	overdue bool
}

// findUnknownEnds lists the proxies that have left the mesh and fail verification because the end of their
// log is unknown.
func (s *Scrubber) findUnknownEnds(ctx context.Context) error {
	var unknown []string
	for id, log := range s.unfinished {
		n := log.node
		if !log.overdue || n.AuditLogEnd.GetClosed() || !verify.ReportsEnd(n) || verify.VanishedByRule(n, nil) ||
			n.State != iapmeshv1.NodeState_NODE_STATE_LEFT || !slices.Contains(n.Roles, iapmeshv1.Role_ROLE_PROXY) {
			continue
		}

		open, err := s.unaccepted(ctx, []audit.Loss{{Node: id, ToRun: audit.EndOfLog}})
		if err != nil {
			return err
		}
		if slices.ContainsFunc(open, func(l audit.Loss) bool { return l.ToRun == audit.EndOfLog }) {
			unknown = append(unknown, n.Name)
		}
	}

	slices.Sort(unknown)
	s.unknownEnds = unknown
	return nil
}

// lossTexts describes the lost records for the warning: first records that had been stored, then missing log
// ends.
func (s *Scrubber) lossTexts() (texts []string) {
	var stored, unsent uint64
	var names []string
	nodes := map[string]bool{}
	for _, l := range s.state.Lost {
		n := s.unfinished[l.Node].node
		if n != nil && verify.Undelivered(l, n.AuditLogEnd) && l.To == n.AuditLogEnd.GetSize() {
			unsent, names = unsent+l.Count(), append(names, n.Name)
		} else {
			stored, nodes[l.Node] = stored+l.Count(), true
		}
	}

	if len(nodes) > 0 {
		texts = append(texts, fmt.Sprintf("the audit log has lost at least %s of %s",
			phrase.Count(stored, "record"), phrase.Count(len(nodes), "node")))
	}
	if len(names) > 0 {
		texts = append(texts, fmt.Sprintf("the end of the audit log of %s is missing (at least %s lost)",
			verify.FirstAndCount(names), phrase.Count(unsent, "record")))
	}

	unknown := slices.DeleteFunc(slices.Clone(s.unknownEnds),
		func(name string) bool { return slices.Contains(names, name) })
	if len(unknown) > 0 {
		texts = append(texts, fmt.Sprintf("the end of the audit log of %s may be missing (no clean shutdown)",
			verify.FirstAndCount(unknown)))
	}
	return texts
}
