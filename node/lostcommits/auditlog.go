package lostcommits

import (
	"context"
	"crypto/ed25519"
	"log/slog"
	"math"
	"slices"
	"sort"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/audit/verify"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/restore/backup"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// restoreDenialsEvery is how often a node checks whether it is the leader, and retries aggregators that
	// have not responded.
	restoreDenialsEvery = 2 * time.Second
	// restoreDenialsWithin is the timeout for one aggregator. It is long because entire audit logs are read if
	// denials are missing.
	restoreDenialsWithin = 10 * time.Minute
	restoreDenialsFor    = 10 * time.Minute // how long after an election the leader keeps retrying aggregators
	// restoreDenialsBack is how far a leader searches back from its last known change. It allows for clock
	// skew, and for earlier leaders that could not reach an aggregator.
	restoreDenialsBack = 24 * time.Hour
)

// restoreForgottenDenials searches the audit logs whenever this node becomes the leader. Control nodes record
// their commits there, so the logs include commits that the control nodes later lost. If the leader's history
// lacks a recorded denial, the leader reapplies it, even if no control node that still has the denial ever
// returns.
func (r *Restorer) restoreForgottenDenials(ctx context.Context) error {
	var term uint64
	var tick int
	queries := schedule{}                    // in this term
	failures := map[string]retrylog.Streak{} // by aggregator, in this term
	var restored denialSet                   // denials reapplied in this term
	for range wait.Ticks(ctx, restoreDenialsEvery) {
		tick++
		if leaderTerm, _ := r.Control.Leading(); leaderTerm == 0 {
			continue
		}

		began, err := r.Control.Inherited(ctx)
		if err != nil {
			continue // this node is no longer the leader, or not yet
		}

		if term != uint64(began.Term) {
			term, restored = uint64(began.Term), denialSet{}
			clear(queries)
			clear(failures)
		}
		if r.Now().Sub(began.Since) > restoreDenialsFor {
			continue
		}

		for _, aggregator := range r.Aggregators(r.Source.Load()) {
			if !queries.isDue(aggregator.ID, tick) {
				continue
			}

			err := r.restoreDenialsFrom(ctx, aggregator, began, restored)
			if ctx.Err() != nil {
				continue
			}
			queries.note(aggregator.ID, tick, err == nil)
			if err == nil {
				delete(failures, aggregator.ID)
				continue
			}

			// A new aggregator refuses all calls at first. One that stays down has its own warning in the status.
			streak, level := failures[aggregator.ID], slog.LevelDebug
			if streak.Fail(r.Now()) == slog.LevelWarn {
				level = slog.LevelInfo
			}
			failures[aggregator.ID] = streak
			r.Logger.Log(ctx, level, "cannot check an aggregator's audit log for lost revocations; retrying",
				"aggregator", aggregator.ID, "name", aggregator.Name, "error", err)
		}
	}
	return nil
}

// restoreDenialsFrom reapplies the denials that are in one aggregator's audit logs but missing from this
// leader's history.
func (r *Restorer) restoreDenialsFrom(
	ctx context.Context, aggregator *keyring.Node, began txn.Inherited, restored denialSet,
) error {
	ctx, cancel := context.WithTimeout(ctx, restoreDenialsWithin)
	defer cancel()

	conn, err := grpc.NewClient("passthrough:///"+aggregator.Addresses.Mesh,
		r.Dialer.DialOptions(peer.ProtoAudit, aggregator.ID)...)
	if err != nil {
		return fault.New(fault.Internal, "connect to aggregator %s: %w", aggregator.ID, err)
	}
	defer conn.Close()

	client := iapmeshv1.NewAuditServiceClient(conn)
	forgotten := r.newForgottenRecords(began,
		func(at revision.Revision) bool { return r.isAhead(ctx, began, at) })

	for id := range r.Source.Load().Keyring.Nodes {
		if r.Writer(id) == nil {
			continue // only control nodes are trusted here, and proxy logs are long
		}
		for _, kind := range []audit.Kind{audit.KindRevocation, audit.KindAdmin} {
			if err := forgotten.query(ctx, client, id, kind); err != nil {
				return err
			}
		}
	}

	lost := forgotten.unsettled()
	if lost.Until.IsZero() {
		return nil // nothing was lost, as after any normal election
	}

	proved, err := forgotten.verified(ctx, client, r.NodeKey)
	if err != nil {
		return err
	}

	denials := restored.others(forgotten.denials(proved))
	// If the lost commits ended a temporary group membership, no denial is needed, because recording the loss
	// ends all memberships.
	ended := restored.others(endedMemberships(proved))
	if len(denials)+len(ended) == 0 {
		return nil
	}

	r.Logger.Warn("the control nodes lost commits that are in the audit log; reapplying their denials",
		"after", lost.After.String(), "until", lost.Until.String(), "denials", len(denials),
		"aggregator", aggregator.ID)
	lost.Denials = denials
	err = r.handInDenials(ctx, lost)
	if err == nil {
		restored.add(append(denials, ended...))
	}
	return err
}

// isAhead reports whether a revision is beyond the store's revision while this node is still the leader. If
// so, no newer leader can have committed it.
func (r *Restorer) isAhead(ctx context.Context, began txn.Inherited, at revision.Revision) bool {
	ahead := func(reached revision.Revision, err error) bool {
		term, _ := r.Control.Leading()
		return err == nil && term == began.Term && at.Epoch == reached.Epoch && at.Index > reached.Index
	}

	// Only a quorum read proves that this node is still the leader, but the local state is enough to rule out
	// the usual case.
	_, local, err := r.Store.List(ctx, state.PathRestoration)
	return ahead(local, err) && ahead(r.Control.Store.Sync(ctx))
}

// endedMemberships returns the IDs of the access requests that the records end, wrapped as denials so that
// they fit in a denialSet.
func endedMemberships(records []audit.Record) (ids []keyring.Denial) {
	for _, r := range records {
		if slices.Contains([]string{"access.withdraw", "access.refuse", "access.end"}, r.Detail["action"]) {
			ids = append(ids, keyring.Denial{Value: r.RequestID})
		}
	}
	return ids
}

// denialSet holds the denials that a leader has already reapplied. An aggregator that responds later has
// copies of the same records, which must not restore a denial that an administrator has since lifted.
type denialSet map[keyring.Denial]bool

func (s denialSet) add(denials []keyring.Denial) {
	for _, d := range denials {
		d.At = d.At.UTC()
		s[d] = true
	}
}

// others returns the denials that are not in the set.
func (s denialSet) others(denials []keyring.Denial) []keyring.Denial {
	return slices.DeleteFunc(denials, func(d keyring.Denial) bool {
		d.At = d.At.UTC()
		return s[d]
	})
}

// forgottenRecords collects the control nodes' audit records of commits that are missing from the leader's
// history, and the records that lift denials.
type forgottenRecords struct {
	began   txn.Inherited
	cfg     *Config
	isAhead func(revision.Revision) bool // see Restorer.isAhead
	records map[audit.ID]audit.Record
	lacking map[audit.ID]lostCommit
	settled []settlement
}

// lostCommit identifies a commit that the leader lacks, and the last earlier commit that the leader has.
type lostCommit struct{ at, after revision.Revision }

// settlement records that an administrator has reviewed a range of lost commits. It needs no verification,
// because an aggregator that forges a settlement could just as well omit the commits' records.
type settlement struct {
	until revision.Revision
	time  time.Time
}

func (r *Restorer) newForgottenRecords(
	began txn.Inherited, isAhead func(revision.Revision) bool,
) *forgottenRecords {
	return &forgottenRecords{began: began, cfg: &r.Config, isAhead: isAhead,
		records: map[audit.ID]audit.Record{}, lacking: map[audit.ID]lostCommit{}}
}

func (f *forgottenRecords) query(
	ctx context.Context, client iapmeshv1.AuditServiceClient, node string, kind audit.Kind,
) error {
	latest := f.began.Latest
	if latest.After(f.began.Since) { // the timestamp came from a clock that was ahead
		latest = f.began.Since
	}

	req := &iapmeshv1.QueryRequest{
		Node: node, Kind: string(kind), From: timestamppb.New(latest.Add(-restoreDenialsBack)),
	}
	return fault.FromStatus(auditread.Query(ctx, client, req, func(resp *iapmeshv1.QueryResponse) error {
		if id, err := audit.ParseID(resp.Id); err == nil && id.Node == node {
			if r, err := audit.Decode(resp.Record); err == nil {
				f.take(id, r)
			}
		}
		return nil
	}))
}

func (f *forgottenRecords) take(id audit.ID, r audit.Record) {
	switch commit, lacking := f.lacks(r); {
	case lacking:
		f.records[id] = r
		f.lacking[id] = commit
	case backup.TakesBack(r.Detail["action"]):
		f.records[id] = r
	case r.Detail["action"] == action.SettleLostCommits.Row().Name && r.Detail["after"] != "":
		if until, err := revision.Parse(r.Detail["until"]); err == nil {
			f.settled = append(f.settled, settlement{until, r.Time})
		}
	}
}

// lacks reports whether an audit record describes a commit that is missing from the leader's history. The
// first leader after a loss can tell because the commit's index is beyond the end of its log. That leader
// then reuses the same indexes for new commits, so later leaders must ask the storage engine.
func (f *forgottenRecords) lacks(r audit.Record) (lostCommit, bool) {
	at, err := revision.Parse(r.Detail["revision"])
	if err != nil {
		return lostCommit{}, false
	}

	// Compare the index before asking the engine. If the log grows past the index in between, the engine then
	// knows whether the commit is lost.
	last := f.began.Revision
	pastLogEnd := at.Epoch == last.Epoch && at.Index > last.Index &&
		(r.Time.Before(f.began.Since) || f.cfg.Overwritten != nil && f.isAhead(at))

	if f.cfg.Overwritten != nil {
		if shared, lost := f.cfg.Overwritten(revision.Revision(r.Revision)); lost {
			return lostCommit{at, shared}, true
		}
	}
	if f.cfg.EtcdLacks != nil && f.cfg.EtcdLacks(at) {
		return lostCommit{at, lastKept(at, f.cfg.EtcdLacks)}, true
	}
	return lostCommit{at, last}, pastLogEnd
}

// lastKept returns the last revision that etcd still has before a lost commit. The leader's first revision
// cannot stand in for it, because the mesh begins a new epoch after etcd is restored.
func lastKept(lost revision.Revision, isMissing func(revision.Revision) bool) revision.Revision {
	// A restore removes the end of one epoch, and all later epochs.
	for epoch := lost.Epoch; epoch > 0; epoch-- {
		firstLost := sort.Search(math.MaxInt, func(index int) bool {
			return isMissing(revision.Revision{Epoch: epoch, Index: uint64(index)})
		})
		if firstLost > 0 {
			return revision.Revision{Epoch: epoch, Index: uint64(firstLost - 1)}
		}
	}
	return revision.Revision{}
}

// unsettled drops the records of settled commits, and returns the revision range of the remaining lost
// commits. Until is zero in the result if there are none.
func (f *forgottenRecords) unsettled() *control.Forgotten {
	lost := &control.Forgotten{After: f.began.Revision}
	for id, commit := range f.lacking {
		covers := func(s settlement) bool { return f.records[id].Time.Before(s.time) && !s.until.Before(commit.at) }
		if slices.ContainsFunc(f.settled, covers) {
			delete(f.records, id)
			continue
		}
		if commit.after.Before(lost.After) {
			lost.After = commit.after
		}
		if lost.Until.Before(commit.at) {
			lost.Until = commit.at
		}
	}
	return lost
}

// verified returns only the records that their nodes have signed, so that a compromised aggregator cannot
// lock users out.
func (f *forgottenRecords) verified(
	ctx context.Context, client iapmeshv1.AuditServiceClient, key func(string) (ed25519.PublicKey, error),
) ([]audit.Record, error) {
	nodes := map[string]bool{}
	for id := range f.records {
		nodes[id.Node] = true
	}

	var out []audit.Record
	for node := range nodes {
		stream, err := client.Fetch(ctx, &iapmeshv1.FetchRequest{Node: node})
		if err != nil {
			return nil, fault.FromStatus(err)
		}

		verifier := &audit.Verifier{NodeKey: key, Writer: f.cfg.Writer}
		found := fetched{wanted: f.records, there: map[audit.ID]audit.Record{}}
		if err := verify.ReadFetch(stream.Recv, verify.Both{verifier, found}); err != nil {
			return nil, fault.FromStatus(err)
		}

		report := verifier.Report()
		for id, r := range found.there {
			// The query result is unverified, so check that it matches the signed record.
			same := r.Detail["revision"] == f.records[id].Detail["revision"] &&
				r.Detail["action"] == f.records[id].Detail["action"] && r.Revision == f.records[id].Revision
			if id.Node == node && same && proves(report, id) {
				r.Node = node
				out = append(out, r)
			}
		}
	}
	return out, nil
}

// fetched is a verify.Reader that collects the wanted records as they appear in the fetched audit log.
type fetched struct {
	wanted, there map[audit.ID]audit.Record
}

// Add implements verify.Reader.
func (f fetched) Add(node string, frame audit.Frame) {
	id := audit.ID{Node: node, Run: frame.Run.String(), Seq: frame.Seq}
	if _, wanted := f.wanted[id]; !wanted || frame.Kind != audit.RecordFrame {
		return
	}
	if r, err := audit.Decode(frame.Body); err == nil {
		f.there[id] = r
	}
}

// Damaged implements verify.Reader.
func (fetched) Damaged(string, audit.Run, string) {}

// proves reports whether a verified checkpoint covers a record, and verification found no problem with the
// record.
func proves(report audit.Report, id audit.ID) bool {
	for _, run := range report.Runs {
		if run.Node != id.Node || run.Run != id.Run {
			continue
		}
		return id.Seq < run.Size && !slices.ContainsFunc(run.Findings, func(f audit.Finding) bool {
			return f.From <= id.Seq && id.Seq < f.To
		})
	}
	return false
}

// denials returns the denials that remain in effect after replaying the records in order.
func (f *forgottenRecords) denials(records []audit.Record) []keyring.Denial {
	writers := backup.Writers{}
	for _, r := range records {
		writers[r.Node] = true
	}

	var replayed []audit.Record
	for _, r := range records {
		switch r.Detail["action"] {
		case "key.rotate", "key.approve", "key.close-proposal":
			continue // the successor key was lost with the rotation, so the old key is still needed
		case "revocation.lift":
			// An unblock also ends the earlier sessions. If the leader has its commit, they have ended already,
			// and repeating that would end the sessions since then.
			if _, lost := f.lacks(r); !lost {
				r = r.With("unblocked", "")
			}
		}
		replayed = append(replayed, r)
	}
	out := backup.FromRecords(replayed, writers)

	// Add session revocations, which backup.FromRecords omits because a restore invalidates all sessions
	// anyway.
	for _, r := range records {
		d := keyring.Denial{Value: r.Detail["value"], Reason: r.Detail["reason"], By: r.Actor.Subject, At: r.Time}
		switch {
		case r.Detail["action"] == "revoke.session":
			d.Kind = keyring.DenySession
		case r.Detail["action"] == "revoke.user" && r.Detail["block"] != "yes":
			d.Kind = keyring.DenySubject
		case r.Detail["action"] == "revoke.device" && r.Detail["block"] != "yes":
			d.Kind = keyring.DenyDevice
		default:
			continue
		}
		out = append(out, d)
	}
	return out
}
