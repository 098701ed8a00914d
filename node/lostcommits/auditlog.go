package lostcommits

import (
	"context"
	"crypto/ed25519"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/internal/auditlog/verify"
	"github.com/iapmesh/iapmesh/internal/auditread"
	"github.com/iapmesh/iapmesh/internal/backup"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// How often a node looks whether it leads, and asks who has not answered.
	restoreDenialsEvery = 2 * time.Second
	// One aggregator: where denials are missing, whole audit logs are read.
	restoreDenialsWithin = 10 * time.Minute
	restoreDenialsFor    = 10 * time.Minute // after that, an aggregator that has not answered is asked no more
	// How far a leader looks back from the last change that it knows: clocks differ, and the leaders before it
	// may have reached no aggregator.
	restoreDenialsBack = 24 * time.Hour
)

// restoreForgottenDenials reads the audit logs whenever this node begins to lead. Control nodes record
// there what they have committed, so the audit logs also know what control nodes forgot afterwards. A leader
// whose history lacks a recorded denial puts it in force again, also where no control node that remembers it
// ever comes back.
func (r *Restorer) restoreForgottenDenials(ctx context.Context) error {
	var term uint64
	answered := map[string]bool{} // aggregators, in that term; false: it did not answer
	var restored denialSet        // in that term
	for range wait.Ticks(ctx, restoreDenialsEvery) {
		if leads, _ := r.Control.Leading(); leads == 0 {
			continue
		}
		began, err := r.Control.Inherited(ctx)
		if err != nil {
			continue // it leads no more, or not yet
		}
		if term != uint64(began.Term) {
			term, answered, restored = uint64(began.Term), map[string]bool{}, denialSet{}
		}
		if r.Now().Sub(began.Since) > restoreDenialsFor {
			continue
		}
		for _, aggregator := range r.Aggregators(r.Source.Load()) {
			if answered[aggregator.ID] {
				continue
			}
			err := r.restoreDenialsFrom(ctx, aggregator, began, restored)
			if _, again := answered[aggregator.ID]; err != nil && !again {
				r.Logger.Info("could not search the audit log for forgotten denials; trying again",
					"aggregator", aggregator.ID, "error", err)
			}
			answered[aggregator.ID] = err == nil
		}
	}
	return nil
}

// restoreDenialsFrom puts the denials in force that one aggregator has in its audit logs and this leader's
// history lacks.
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
	said := r.newForgottenRecords(began, func(at revision.Revision) bool { return r.isAhead(ctx, began, at) })
	for id := range r.Source.Load().Keyring.Nodes {
		if r.Writer(id) == nil {
			continue // nobody else is believed; and the audit logs of proxies are long
		}
		for _, kind := range []audit.Kind{audit.KindRevocation, audit.KindAdmin} {
			if err := said.query(ctx, client, id, kind); err != nil {
				return err
			}
		}
	}
	lost := said.unsettled()
	if lost.Until.IsZero() {
		return nil // as after every ordinary election
	}
	proved, err := said.prove(ctx, client, r.NodeKey)
	if err != nil {
		return err
	}
	denials := restored.others(said.denials(proved))
	// A membership whose end was lost needs no denial: the record of the loss ends all of them.
	ended := restored.others(endedMemberships(proved))
	if len(denials)+len(ended) == 0 {
		return nil
	}
	r.Logger.Warn("control nodes forgot commits that are in the audit log: reapplying their denials",
		"after", lost.After.String(), "until", lost.Until.String(), "denials", len(denials),
		"aggregator", aggregator.ID)
	lost.Denials = denials
	err = r.handInDenials(ctx, lost)
	if err == nil {
		restored.add(append(denials, ended...))
	}
	return err
}

// isAhead reports whether a revision is beyond the store's, while this node still leads. No other leader can
// have committed it then.
func (r *Restorer) isAhead(ctx context.Context, began txn.Inherited, at revision.Revision) bool {
	ahead := func(reached revision.Revision, err error) bool {
		term, _ := r.Control.Leading()
		return err == nil && term == began.Term && at.Epoch == reached.Epoch && at.Index > reached.Index
	}

	// Only a quorum proves that this node has not been replaced, but the local state settles the usual case.
	_, local, err := r.Store.List(ctx, state.PathRestoration)
	return ahead(local, err) && ahead(r.Control.Store.Sync(ctx))
}

// endedMemberships names the requests for access that the records end, in the form of a denialSet.
func endedMemberships(records []audit.Record) (ids []keyring.Denial) {
	for _, r := range records {
		if slices.Contains([]string{"access.withdraw", "access.refuse", "access.end"}, r.Detail["action"]) {
			ids = append(ids, keyring.Denial{Value: r.RequestID})
		}
	}
	return ids
}

// denialSet is what a leader has put in force again. An aggregator that answers later has copies of the same
// records, and must not bring back what an administrator has lifted meanwhile.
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

// forgottenRecords are those of control nodes that tell of commits which the leader's history lacks, and
// those that take denials back.
type forgottenRecords struct {
	began   txn.Inherited
	cfg     *Config
	isAhead func(revision.Revision) bool // see Restorer.isAhead
	records map[audit.ID]audit.Record
	lacking map[audit.ID]lostCommit
	settled []settlement
}

// lostCommit is a commit that the leader lacks, and the last one before it that the leader has.
type lostCommit struct{ at, after revision.Revision }

// settlement says that lost commits were found, and that an administrator has read them. It needs no proof:
// an aggregator that makes one up could as well leave their records out.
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
	if latest.After(f.began.Since) { // a clock was ahead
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

// lacks reports whether a record tells of a commit that is not in the leader's history. The first leader
// after a loss knows that by the index. It then uses the same indexes, so later ones must ask the engine.
func (f *forgottenRecords) lacks(r audit.Record) (lostCommit, bool) {
	at, err := revision.Parse(r.Detail["revision"])
	if err != nil {
		return lostCommit{}, false
	}

	// This comes first: once the log has reached the index, the engine knows whether the commit is lost.
	last := f.began.Revision
	beyond := at.Epoch == last.Epoch && at.Index > last.Index &&
		(r.Time.Before(f.began.Since) || f.cfg.Overwritten != nil && f.isAhead(at))

	if f.cfg.Overwritten != nil {
		if shared, lost := f.cfg.Overwritten(revision.Revision(r.Revision)); lost {
			return lostCommit{at, shared}, true
		}
	}
	return lostCommit{at, last}, beyond || f.cfg.EtcdLacks != nil && f.cfg.EtcdLacks(at)
}

// unsettled drops the records of settled commits, and returns the range of the others. Its Until is zero if
// there are none.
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

// prove returns those of the records that their nodes have signed: a compromised aggregator must not lock
// anybody out.
func (f *forgottenRecords) prove(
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
			// The search may have shown another revision than the signed record has.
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

// fetched keeps the wanted records of an audit log that is read, as they are there.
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

// proves reports whether a verified checkpoint covers a record, and nothing is wrong with it.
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

// denials are what the records, in their order, leave refused.
func (f *forgottenRecords) denials(records []audit.Record) []keyring.Denial {
	writers := backup.Writers{}
	for _, r := range records {
		writers[r.Node] = true
	}
	out := backup.FromRecords(slices.DeleteFunc(slices.Clone(records), func(r audit.Record) bool {
		// A successor is lost with the rotation, and the key that it was to replace is needed.
		return slices.Contains([]string{"key.rotate", "key.approve", "key.close-proposal"}, r.Detail["action"])
	}), writers)
	for _, r := range records { // which a restoration needs not: it refuses all sessions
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
