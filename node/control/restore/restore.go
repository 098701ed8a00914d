// Package restore saves and restores snapshots of the replicated state. Its invariant is that a restore never
// readmits a revoked user, node or key: existing revocations stay in force, and anything that the snapshot
// would trust again is held until an administrator confirms the restore list. The package also builds the
// initial state for a mesh that has lost its control nodes.
package restore

import (
	"bytes"
	"cmp"
	"context"
	"encoding/hex"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/secrets"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/migrate"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Epochs is the part of a storage engine that a restore uses to start a new epoch.
type Epochs interface {
	AdvanceEpoch(ctx context.Context, epoch uint64) (store.Revision, error)
}

// Config configures a Service.
type Config struct {
	// Epochs starts a new epoch in the storage engine. If nil, snapshots cannot be restored into this engine.
	Epochs Epochs
	// MaxRestoredDenials is the maximum number of records that one node's denial reports may add, per restore
	// and per leader. The default is 100,000.
	MaxRestoredDenials int
}

// Service saves and restores snapshots.
type Service struct {
	*rollout.Tracker
	Secrets *secrets.Service
	Writing sync.Mutex // held while a restore is being written

	epochs             Epochs
	maxRestoredDenials int
	restoredDenials    restoredDenials // tracks the denial reports of each node
	claims             claims
	confirming         atomic.Int32 // number of ConfirmRestoration calls in progress
}

// New returns a Service that commits its changes through t.
func New(t *rollout.Tracker, keys *secrets.Service, cfg Config) *Service {
	cfg.MaxRestoredDenials = cmp.Or(cfg.MaxRestoredDenials, 100_000)
	return &Service{Tracker: t, Secrets: keys, epochs: cfg.Epochs, maxRestoredDenials: cfg.MaxRestoredDenials}
}

// Input is a snapshot to restore, along with the administrator's signed statement.
type Input struct {
	Statement  keyring.RestorationStatement
	Signature  []byte
	Revision   revision.Revision // revision of the snapshot
	Groups     []*iapmeshv1.RecipientGroupWrap
	OpeningKey []byte // private key; empty for a dry run
	Entries    []store.Entry
	Reported   []keyring.Denial // denials found in the audit log
}

// maxReportedDenials is the maximum number of denials in one restore request.
const maxReportedDenials = 100_000

// finishTimeout limits how long one attempt to write a restore may take.
const finishTimeout = 10 * time.Minute

// restoreJob holds the decoded input of a restore in progress.
type restoreJob struct {
	Input
	snapshot *state.View
	opening  seal.SealingKey
}

// Restore restores a snapshot into the mesh that it was taken from. It closes the mesh, writes the
// differences in a series of commits and starts a new epoch. The mesh then stays closed until an
// administrator confirms the restore. Repeating the call with the same snapshot resumes the last attempt or
// returns its result. Restoring a different snapshot returns Conflict until the first restore is confirmed.
func (s *Service) Restore(
	ctx context.Context, by string, in Input,
) (*iapmeshv1.RestorationStatus, revision.Revision, error) {
	var none revision.Revision
	if _, err := s.RequireLeader(); err != nil {
		return nil, none, err
	}

	if !s.Writing.TryLock() {
		return nil, none, fault.New(fault.Unavailable, "restore: another restore is in progress")
	}
	defer s.Writing.Unlock()

	if s.epochs == nil {
		return nil, none, fault.New(fault.Unavailable, "restore: this engine cannot begin another epoch")
	}
	if err := s.CatchUp(ctx); err != nil {
		return nil, none, err
	}

	r, err := newRestoreJob(in)
	if err != nil {
		return nil, none, err
	}
	v, err := s.View()
	if err != nil {
		return nil, none, err
	}

	record, err := s.beginRestoration(ctx, by, r)
	if err != nil {
		return nil, none, err
	}
	if in.Statement.DryRun {
		status, err := s.dryRun(v, r, record)
		return status, v.Revision, err
	}

	if record.Phase == keyring.RestorationRunning {
		// The mesh is already closed, so continue for as long as this node is the leader, even if the caller has
		// disconnected.
		finish, cancel := context.WithTimeout(context.WithoutCancel(ctx), finishTimeout)
		defer cancel()
		if err := s.finishRestoration(finish, r, record); err != nil {
			return nil, none, err
		}
	}

	if v, err = s.View(); err != nil {
		return nil, none, err
	}
	return Status(v), v.Revision, nil
}

func newRestoreJob(in Input) (*restoreJob, error) {
	if len(in.Reported) > maxReportedDenials {
		return nil, fault.New(fault.Invalid, "restore: %d denials were reported; the limit is %d", len(in.Reported),
			maxReportedDenials)
	}
	if migrate.Needed(in.Entries) {
		return nil, fault.New(fault.Invalid,
			"restore: the snapshot is from iapmesh 0.1: restore it with a release newer than 0.2, which migrates it")
	}

	r := &restoreJob{Input: in}
	var err error
	entries := migrate.WithNameIDDefaults(in.Entries, in.Revision, in.Statement.SnapshotTime)
	if r.snapshot, err = state.Build(entries, in.Revision); err != nil {
		return nil, fault.New(fault.Invalid, "restore: the snapshot: %w", err)
	}

	if mesh := r.snapshot.Keyring.Mesh.ID; mesh == "" || mesh != in.Statement.Mesh ||
		in.Revision != in.Statement.SnapshotRevision {
		return nil, fault.New(fault.Conflict,
			"restore: the snapshot is from mesh %.80q at %s, but the signed statement is "+
				"for %.80q at %s", mesh, in.Revision,
			in.Statement.Mesh, in.Statement.SnapshotRevision)
	}
	if in.Statement.Kind != keyring.RestoreSnapshot || in.Statement.SeedNode != "" {
		return nil, fault.New(fault.Invalid, "restore: the signed statement is for a different operation (kind: "+
			"%s, new engine: %t)",
			in.Statement.Kind, in.Statement.SeedNode != "")
	}

	if in.Statement.DryRun {
		return r, nil
	}
	if r.opening, err = seal.ParseSealingKey(in.OpeningKey); err != nil {
		return nil, fault.New(fault.Invalid, "restore: opening key: %w", err)
	}
	return r, nil
}

func (r *restoreJob) facts(v *state.View, record *keyring.Restoration, t *txn.Tx) keyring.RestoreFacts {
	return keyring.RestoreFacts{Present: &v.Keyring.Contents, Snapshot: &r.snapshot.Keyring.Contents,
		Denials: r.Reported, Restoration: record, Now: t.Now}
}

// beginRestoration commits the restoration record that closes the mesh, unless an unconfirmed one already
// exists. A dry run commits nothing.
func (s *Service) beginRestoration(
	ctx context.Context, by string, r *restoreJob,
) (*keyring.Restoration, error) {
	var record *keyring.Restoration
	started := false
	at, err := s.Act(ctx, "restore", func(t *txn.Tx) error {
		contents := &t.View.Keyring.Contents
		statement := &r.Statement
		if _, err := t.Get(state.PathRestoration); err != nil { // guards the commit against concurrent changes
			return err
		}

		admin := signer(contents, by, statement, r.Signature)
		started = false
		if record = contents.Unconfirmed(); record != nil {
			if !bytes.Equal(record.Statement.Digest, statement.Digest) || record.Statement.Kind != statement.Kind {
				return fault.New(fault.Conflict,
					"restore: the restore of another snapshot (%s) is %s: finish it first",
					hex.EncodeToString(record.Statement.Digest), strings.ReplaceAll(string(record.Phase), "_", " "))
			}
			// A resumed restore keeps its original epochs, and is authorized by the signer of this request.
			if statement.OldEpoch != record.Statement.OldEpoch || statement.NewEpoch != record.Statement.NewEpoch ||
				statement.Mesh != contents.Mesh.ID {
				return fault.New(fault.Conflict, "restore: the restore in progress goes from epoch %d to %d; sign the "+
					"statement for these epochs",
					record.Statement.OldEpoch, record.Statement.NewEpoch)
			}
			if !statement.DryRun && record.Phase == keyring.RestorationRunning {
				recordRestore(t, by, r, true)
			}
			return statement.VerifySigner(admin, r.Signature, t.Now)
		}

		if err := statement.Verify(contents.Mesh.ID, t.View.Revision.Epoch, admin, r.Signature, t.Now); err != nil {
			return err
		}
		if err := t.Require(r.snapshot.FeaturesInUse()); err != nil {
			return err
		}

		record = &keyring.Restoration{
			Statement: *statement, By: admin.ID, ByName: admin.Name, Signature: r.Signature,
			Phase: keyring.RestorationRunning, SessionsFrom: revision.Revision{Epoch: statement.NewEpoch},
			Founding: founding(contents.Restoration),
		}
		facts := r.facts(t.View, record, t)
		if err := s.keepControlNodes(t, facts); err != nil {
			return err
		}

		plan := keyring.PlanRestore(facts)
		if err := plan.Admins[admin.ID].Check(t.Now); err != nil {
			return fmt.Errorf("restore: you would be locked out afterward: ask another administrator "+
				"to do this: %w", err)
		}
		record.List, record.Refused = plan.List, capRefused(plan.Refused)
		if statement.DryRun {
			return nil
		}

		t.Put(state.PutRestoration(record))
		recordRestore(t, by, r, false)
		started = true
		return nil
	})
	if err != nil {
		return nil, err
	}

	if !r.Statement.DryRun && record.Phase == keyring.RestorationRunning {
		s.Logger.Warn("the mesh refuses requests while a snapshot is being restored",
			"by", by, "resumed", !started, "snapshot",
			hex.EncodeToString(r.Statement.Digest), "of_revision", r.Revision.String(), "revision", at.String())
	}
	return record, nil
}

// founding returns the restore that created the current storage engine. last is the most recent restore,
// which may have been into the running mesh instead. Both last and the result may be nil.
func founding(last *keyring.Restoration) *keyring.SignedRestoration {
	switch {
	case last == nil:
		return nil
	case last.Statement.SeedNode == "":
		return last.Founding
	}
	return &keyring.SignedRestoration{Statement: last.Statement, By: last.By, Signature: last.Signature}
}

func recordRestore(t *txn.Tx, by string, r *restoreJob, resumed bool) {
	t.Record(action.RestoreSnapshot, by, map[string]string{
		"snapshot": hex.EncodeToString(r.Statement.Digest), "of_revision": r.Revision.String(),
		"epoch": strconv.FormatUint(r.Statement.NewEpoch, 10), "resumed": txn.YesNo(resumed),
	})
}

// signer returns the calling administrator if the statement has their valid signature, and nil otherwise.
func signer(
	c *keyring.Contents, by string, s *keyring.RestorationStatement, signature []byte,
) *keyring.Admin {
	for _, a := range c.Admins {
		if "admin/"+a.Name == by && a.RevokedAt.IsZero() && s.VerifySignature(a.PublicKey, signature) == nil {
			return a
		}
	}
	return nil
}

// finishRestoration writes the restored state and then starts the new epoch. The epoch comes last, so that
// followers still learn through ordinary updates that the mesh is closed and that they are quarantined.
//
// The merge repeats until no differences remain, so crashes and concurrent revocations need no special
// handling.
func (s *Service) finishRestoration(ctx context.Context, r *restoreJob, record *keyring.Restoration) error {
	for _, step := range []func(context.Context, *restoreJob, *keyring.Restoration) (more bool, err error){
		s.restoreRecords, s.restoreBlobs, s.restoreSecrets, s.restoreManifest,
		s.restoreRecords, // again, to pick up concurrent writes
	} {
		for more := true; more; {
			var err error
			if more, err = step(ctx, r, record); err != nil {
				return err
			}
		}
	}

	v, err := s.View()
	if err != nil {
		return err
	}
	if v.Revision.Epoch < record.Statement.NewEpoch {
		at, err := s.epochs.AdvanceEpoch(ctx, record.Statement.NewEpoch)
		if err != nil {
			return fmt.Errorf("restore: begin epoch %d: %w", record.Statement.NewEpoch, err)
		}
		s.Show(ctx, "begin epoch", at)
	}

	_, err = s.Act(ctx, "restore", func(t *txn.Tx) error {
		now, err := t.Restoration()
		if err != nil {
			return err
		}
		if now.Phase == keyring.RestorationRunning {
			t.Upkeep(action.Step)
			now.Phase = keyring.RestorationAwaiting
			t.Put(state.PutRestoration(now))
		}
		return nil
	})
	if err == nil {
		s.Logger.Warn("snapshot restored: an administrator must confirm it", "epoch", record.Statement.NewEpoch)
	}
	return err
}

// restoreRecords commits the next batch of records whose restored form differs from the current state.
func (s *Service) restoreRecords(
	ctx context.Context, r *restoreJob, _ *keyring.Restoration,
) (more bool, err error) {
	_, err = s.Act(ctx, "restore records", func(t *txn.Tx) error {
		t.Upkeep(action.Step)
		record, err := t.Restoration()
		if err != nil {
			return err
		}

		contents := &t.View.Keyring.Contents
		facts := r.facts(t.View, record, t)
		if facts.Standbys, err = s.standbys(t, record); err != nil {
			return err
		}
		plan := keyring.PlanRestore(facts)
		markSuspendedAgain(facts.Present.Keys, facts.Snapshot.Keys, plan.Keys)
		writes := recordWrites(contents, &plan)
		batch := firstBatch(contents, writes)

		for _, e := range batch {
			have, err := t.Get(e.Key)
			if err != nil {
				return err
			}
			if have != nil && !isDecoded(contents, e.Key) {
				return fault.New(fault.Internal, "restore: cannot decode the existing record %s", e.Key)
			}
			if i := slices.IndexFunc(r.Entries, func(s store.Entry) bool { return s.Key == e.Key }); i >= 0 &&
				have == nil {
				e = state.KeepUnknown(r.Entries[i], e)
			}
			t.Put(e)
		}

		more = len(writes) > len(batch)
		return nil
	})
	return more, err
}

// firstBatch returns as many of the writes as fit in one commit. Revoking a former node counts as two writes.
func firstBatch(present *keyring.Contents, writes []store.Entry) []store.Entry {
	batch := txn.FirstBatch(writes)
	if slices.ContainsFunc(batch, func(e store.Entry) bool {
		return present.Former[strings.TrimPrefix(e.Key, state.PrefixNode)] != nil
	}) {
		return batch[:min(len(batch), txn.BatchSize/2)]
	}
	return batch
}

// isDecoded reports whether the existing record at key was decoded successfully. A record that cannot be
// decoded may contain a revocation.
func isDecoded(c *keyring.Contents, key string) bool {
	kind, id, _ := strings.Cut(key, "/")
	switch kind + "/" {
	case state.PrefixKey:
		return c.Keys[id] != nil
	case state.PrefixNode:
		return c.Nodes[id] != nil
	case state.PrefixFormer:
		return c.Former[id] != nil
	case state.PrefixAdmin:
		return c.Admins[id] != nil
	case state.PrefixSigningKey:
		return c.SigningKeys[id] != nil
	}
	return true // an undecodable revocation is treated as a block
}

// restoreBlobs writes the missing resources of the snapshot's configuration, each under its hash.
func (s *Service) restoreBlobs(
	ctx context.Context, r *restoreJob, _ *keyring.Restoration,
) (more bool, err error) {
	var missing []store.Entry
	for _, e := range r.Entries {
		if !strings.HasPrefix(e.Key, state.PrefixBlob) {
			continue
		}
		if have, err := s.Store.Get(ctx, e.Key); err == nil && bytes.Equal(have.Value, e.Value) {
			continue
		} else if err != nil && !fault.Is(err, fault.NotFound) {
			return false, err
		}
		missing = append(missing, e)
	}

	batch := txn.FirstBatch(missing)
	if len(batch) == 0 {
		return false, nil
	}
	_, err = s.Act(ctx, "restore resources", func(t *txn.Tx) error {
		t.Upkeep(action.Step)
		for _, e := range batch {
			t.Put(store.Entry{Key: e.Key, Value: e.Value})
		}
		return nil
	})
	return len(missing) > len(batch), err
}

// restoreManifest atomically activates the snapshot's configuration.
func (s *Service) restoreManifest(
	ctx context.Context, r *restoreJob, _ *keyring.Restoration,
) (more bool, err error) {
	var value []byte
	if i := slices.IndexFunc(r.Entries,
		func(e store.Entry) bool { return e.Key == state.PathManifest }); i >= 0 {
		value = withoutOwners(r.Entries[i].Value)
	}

	_, err = s.Act(ctx, "restore configuration", func(t *txn.Tx) error {
		t.Upkeep(action.Step)
		have, err := t.Get(state.PathManifest)
		switch {
		case err != nil:
			return err
		case value == nil && have != nil, value != nil && (have == nil || !bytes.Equal(have.Value, value)):
			if err := restoreNameIDDefaults(t, r.snapshot); err != nil {
				return err
			}
			return t.ReplaceManifest(value, nil)
		}
		return nil
	})
	return false, err
}

// restoreNameIDDefaults gives a SAML provider that was deleted after the snapshot the NameID format that it
// had in the snapshot. Other providers keep their current user IDs.
func restoreNameIDDefaults(t *txn.Tx, snapshot *state.View) error {
	if _, err := t.Get(state.PathNameIDDefaults); err != nil { // read the record to guard it
		return err
	}

	defaults := t.View.NameIDDefaults()
	for name, p := range snapshot.Config.Providers {
		if p.UsesSAML() && t.View.Config.Providers[name] == nil && snapshot.AsksUnspecified(name) &&
			!t.View.AsksUnspecified(name) {
			defaults.Unspecified = append(defaults.Unspecified, name)
			slices.Sort(defaults.Unspecified)
			t.Put(state.PutNameIDDefaults(defaults))
		}
	}
	return nil
}

// dryRun returns the status that the restore would produce, without writing anything.
func (s *Service) dryRun(
	v *state.View, r *restoreJob, record *keyring.Restoration,
) (*iapmeshv1.RestorationStatus, error) {
	plan := keyring.PlanRestore(r.facts(v, record, &txn.Tx{Now: s.WriteTime()}))
	after := v.Keyring.Contents
	after.Keys, after.Nodes, after.Admins, after.Revocations, after.Restoration = plan.Keys, plan.Nodes,
		plan.Admins, plan.Revocations, record
	status := statusOf(&after, v.Revision)
	status.ListDigest = nil // there is nothing to confirm yet
	status.Writes = uint64(len(recordWrites(&v.Keyring.Contents, &plan)))
	return proto.CloneOf(status), nil
}

// maxRefused is the maximum number of denials listed in a restoration record. Denials beyond the limit are
// still enforced.
const maxRefused = 1000

// recordWrites returns the restored records that differ from the current state and must be written.
func recordWrites(present *keyring.Contents, restored *keyring.Restored) []store.Entry {
	var out []store.Entry
	add := func(now store.Entry, before *store.Entry) {
		if before == nil || !bytes.Equal(now.Value, before.Value) {
			out = append(out, now)
		}
	}

	diff(restored.Admins, present.Admins, state.PutAdmin, add)
	diff(restored.Nodes, present.Nodes, state.PutNode, add)
	for id, n := range restored.Former {
		if present.Former[id] == nil { // a restore never modifies an existing former node
			add(state.PutFormer(n), nil)
		}
	}
	diff(restored.SigningKeys, present.SigningKeys, state.PutSigningKey, add)
	diff(restored.Keys, present.Keys, state.PutKey, add)
	for kind, values := range restored.Revocations {
		diff(values, present.Revocations[kind], state.PutRevocation, add)
	}

	// Write the records that deny access first: revocations, then keys, then nodes, then everything else.
	rank := func(e store.Entry) int {
		for i, prefix := range []string{state.PrefixRevocation, state.PrefixKey, state.PrefixNode} {
			if strings.HasPrefix(e.Key, prefix) {
				return i
			}
		}
		return 9
	}

	slices.SortFunc(out, func(a, b store.Entry) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)),
			cmp.Compare(a.Key, b.Key))
	})
	return out
}

func diff[V any](
	now, before map[string]*V, encode func(*V) store.Entry, add func(store.Entry, *store.Entry),
) {
	for id, record := range now {
		var old *store.Entry
		if have := before[id]; have != nil {
			e := encode(have)
			old = &e
		}
		add(encode(record), old)
	}
}

// capRefused truncates denials to at most maxRefused entries.
func capRefused(denials []keyring.Denial) []keyring.Denial {
	return denials[:min(len(denials), maxRefused)]
}
