package txn

import (
	"cmp"
	"context"
	"maps"
	"math"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/callsource"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// Act runs a transaction on the leader, to change the state or to prepare a response that contains secrets.
// It runs decide on fresh reads until the commit succeeds or is refused. decide must declare its action with
// Tx.Record or Tx.Upkeep, and any undeclared change is refused.
//
// The audit records are part of the commit, so a change never exists without its records. Act then moves the
// records to the audit log. If that fails, any leader does so later. If nothing is changed, the records are
// written to the audit log before Act returns. An action that grants access or reveals a secret fails with
// Exhausted while the audit log is full.
//
// Calls to Act are serialized. This preserves invariants that span many records, such as the uniqueness of
// names.
func (w *Writer) Act(ctx context.Context, what string, decide func(*Tx) error) (store.Revision, error) {
	s := w.Series()
	defer s.End(ctx)
	return s.Act(ctx, what, decide)
}

// ActConcurrently is like Act, but is not serialized with other transactions. Use it only if the decision
// depends solely on the records that it reads.
func (w *Writer) ActConcurrently(
	ctx context.Context, what string, decide func(*Tx) error,
) (store.Revision, error) {
	s := w.Series()
	defer s.End(ctx)
	return s.act(ctx, what, decide)
}

// declared is an action that a commit has declared, with its audit record.
type declared struct {
	action.Row
	record audit.Record
}

// Record declares the commit's action and actor for the audit log. The audit record gets an "action" detail
// and, once committed, a "revision" detail unless it already has one. A commit may declare several actions.
func (t *Tx) Record(a action.Action, by string, detail map[string]string) {
	t.RecordWith(a, audit.Record{Actor: actorNamed(t.Ctx, by), Detail: detail})
}

// RecordWith is like Record, but lets the caller set more fields of the audit record.
func (t *Tx) RecordWith(a action.Action, r audit.Record) {
	r.SourceIP = sourceOf(t.Ctx, &r)
	t.actions = append(t.actions, declare(a, r))
}

// Upkeep declares that the commit is housekeeping that needs no audit record, and gives the reason.
func (t *Tx) Upkeep(why action.Upkeep) { t.upkeep = why }

func declare(a action.Action, r audit.Record) declared {
	row, detail := a.Row(), map[string]string{}
	maps.Copy(detail, r.Detail)
	if row.Name != "" {
		detail["action"] = row.Name
	}
	r.Kind = cmp.Or(r.Kind, row.Kind)
	r.Detail = detail
	return declared{row, r}
}

// Series is an action that spans several commits. Each commit's audit records replace the previous commit's
// records, so they must describe everything done so far. Only the last records reach the audit log.
type Series struct {
	w *Writer
	// key is the store key of the pending audit records. It is empty until a commit with records is attempted.
	key       string
	committed []declared     // records of the last commit that had any
	at        store.Revision // revision of the last commit that had records
	inDoubt   bool           // true if the store may hold newer records than the committed field
	// wrote is true if the series has written the audit record of an action that grants access or reveals a
	// secret, but that needed no commit.
	wrote bool
}

// Series starts a new Series. The caller must call End.
func (w *Writer) Series() *Series { return &Series{w: w} }

// Act is like Writer.Act, but leaves the audit records in the replicated state until End is called.
func (s *Series) Act(ctx context.Context, what string, decide func(*Tx) error) (store.Revision, error) {
	done, err := s.w.lockWrites(ctx, what)
	if err != nil {
		return store.Revision{}, err
	}
	defer done()
	return s.act(ctx, what, decide)
}

func (s *Series) act(ctx context.Context, what string, decide func(*Tx) error) (store.Revision, error) {
	var carried []declared
	at, err := s.w.commit(ctx, what, decide, func(t *Tx) (err error) {
		carried, err = s.attach(t)
		return err
	})
	switch {
	case len(carried) == 0:
	case err == nil:
		s.committed, s.at, s.inDoubt = carried, at, false
	default:
		s.inDoubt = true
	}
	return at, err
}

// attach adds the pending audit records to a commit, and returns the actions that it added. It returns an
// error if the commit declares no action, or if an action is not currently allowed.
func (s *Series) attach(t *Tx) ([]declared, error) {
	w, actions := s.w, t.actions
	if len(actions) == 0 && t.Writes() > 0 && t.upkeep == 0 {
		return nil, errNoAction()
	}
	if err := recheckCaller(t.Ctx, actions); err != nil {
		return nil, err
	}

	for i := range actions {
		actions[i].record.Time = w.Now()
		if err := w.admit(&actions[i]); err != nil {
			return nil, err
		}
	}

	for t.Writes() == 0 && !t.Certain && len(actions) > 0 {
		if err := w.write(t.Ctx, actions[0].record); err != nil {
			if actions[0].Effect == action.Grants {
				return nil, noRoom(err)
			}
			break
		}
		w.log(t.Ctx, &actions[0].record)
		s.wrote = s.wrote || actions[0].Effect == action.Grants
		actions = actions[1:]
	}
	if len(actions) == 0 {
		return nil, nil
	}

	if s.key == "" {
		s.key = pendingKey(w.Now())
		w.pending.claim(s.key)
	}
	t.Put(putPending(s.key, recordsOf(actions), store.MaxBytes-t.size()))
	return actions, nil
}

// FirstTxn returns the commit that creates a mesh, which has no leader yet to call Act. The commit includes
// the declared audit records, which the first leader moves to the audit log.
func (t *Tx) FirstTxn() store.Txn {
	for i := range t.actions {
		t.actions[i].record.Time = t.Now
	}
	t.Put(putPending(pendingKey(t.Now), recordsOf(t.actions), store.MaxBytes-t.size()))
	return t.Txn(0)
}

func errNoAction() error {
	return fault.New(fault.Internal, "the change names no action for the audit log")
}

// End moves the audit records from the replicated state to the audit log, and waits briefly for an aggregator
// to store them. If either step fails, WritePending finishes the work later.
func (s *Series) End(ctx context.Context) { s.end(ctx, true) }

// end implements End. If await is false, it writes the records to the audit log but also leaves them in the
// replicated state.
func (s *Series) end(ctx context.Context, await bool) {
	w := s.w
	if s.wrote {
		w.awaitShipped(ctx, w.ship())
	}

	if s.key == "" {
		return
	}
	defer w.pending.release(s.key)
	if s.inDoubt { // only the store knows which records were committed
		return
	}

	for _, d := range s.committed {
		w.log(ctx, &d.record)
	}
	err := w.deliver(ctx, s.key, s.at, recordsOf(s.committed))
	// During a burst of joins, save a commit: WritePending deletes the pending records in bulk.
	if err == nil && await && w.awaitShipped(ctx, w.pending.safety(s.key)) && w.together.length() == 0 {
		err = w.deletePending(ctx, []string{s.key})
	}
	if err != nil {
		w.Logger.Debug("an audit record stays in the replicated state until it can be written to the audit log",
			"error", err)
	}

	for i, d := range s.committed {
		if d.Followed && (i == 0 || d.Row != s.committed[i-1].Row) { // one action can have several records
			w.Changes.recordLater(change{Revision: s.at, Time: w.Now(), Kind: d.Kind, Action: d.Name})
		}
	}
}

func recordsOf(actions []declared) []audit.Record {
	records := make([]audit.Record, len(actions))
	for i, d := range actions {
		records[i] = d.record
	}
	return records
}

// Admits returns the error with which Act would refuse the action because the audit log is full, or nil if
// there is room. If an action takes several commits, call Admits before committing an action.Step, because
// the action's audit record is written only later.
func (w *Writer) Admits(a action.Action) error {
	d := declare(a, audit.Record{Time: w.Now()})
	return w.admit(&d)
}

func (w *Writer) admit(d *declared) error {
	if d.Kind == "" {
		return fault.New(fault.Internal, "the action has no row in package action")
	}
	if d.Effect == action.Grants {
		// The record must still fit with its revision, which is only known after the commit.
		longest := store.Revision{Epoch: math.MaxUint64, Term: math.MaxUint64, Index: math.MaxUint64}
		if err := w.AuditLog.Admits(new(withRevision(d.record, longest))); err != nil {
			return noRoom(err)
		}
	}
	return nil
}

// noRoom returns the error for a full audit log. Its kind is Exhausted rather than Unavailable, because
// clients would retry in vain.
func noRoom(err error) error {
	return fault.New(fault.Exhausted, "the leader cannot write the audit record, so nothing was done: %w. "+
		"Start or add an aggregator, free up space on the leader's disk, or run `iapmesh transfer leader`", err)
}

// Note audits an event that does not change the replicated state. The node need not be the leader. If the
// audit log rejects the record, Note records a gap. Do not use it for actions that grant access or reveal
// secrets.
func (w *Writer) Note(ctx context.Context, a action.Action, by string, detail map[string]string) {
	w.note(ctx, declare(a, audit.Record{Actor: actorNamed(ctx, by), Detail: detail}).record)
}

// NoteOfRequest is like Note, for an action on the request or connection with the given ID. An audit search
// for that ID finds the record.
func (w *Writer) NoteOfRequest(
	ctx context.Context, a action.Action, by, id string, detail map[string]string,
) {
	w.note(ctx, declare(a, audit.Record{RequestID: id, Actor: actorNamed(ctx, by), Detail: detail}).record)
}

func (w *Writer) note(ctx context.Context, r audit.Record) {
	r.Time, r.SourceIP = w.Now(), sourceOf(ctx, &r)
	if err := w.write(ctx, r); err != nil {
		w.Logger.Error("cannot write the audit record of a control plane action",
			"kind", r.Kind, "by", r.Actor.Subject, "error", err)
		w.AuditLog.Gap(gapReason)
	}
	w.log(ctx, &r)
}

// sourceOf returns the source address of a record's actor, or "" if it is unknown.
func sourceOf(ctx context.Context, r *audit.Record) string {
	return cmp.Or(r.SourceIP, callsource.For(ctx, r.Actor.Subject))
}

// actorNamed returns the audit actor for the name by. If by is the caller in ctx, the actor includes all of
// the caller's details. Otherwise, only its subject is set.
func actorNamed(ctx context.Context, by string) audit.Actor {
	if Caller(ctx) == by {
		return Actor(ctx)
	}
	return audit.Actor{Subject: by}
}
