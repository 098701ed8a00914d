package provision

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/keyname"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/operation"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// keyBatch is the maximum number of provisioning keys changed in one commit.
	keyBatch = 20
	// cascadeBatch is the maximum number of nodes that a cascade stops in one commit, along with their signing
	// keys.
	cascadeBatch = 20
)

// coveredKeys returns the committed keys that a key ID or name refers to. It does not use the transaction's
// view, which also reflects uncommitted signed denials.
func (s *Service) coveredKeys(t *txn.Tx, idOrName string) ([]*keyring.Key, error) {
	return keyname.Covered(s.Source.Followed().Keyring.Keys, idOrName, t.Now)
}

// committedKeys returns the committed keys with the given IDs. Operations refer to keys by ID, because after
// their first commit the name can be reused for a new key.
func (s *Service) committedKeys(ids []string) (keys []*keyring.Key, _ error) {
	all := s.Source.Followed().Keyring.Keys
	for _, id := range ids {
		if all[id] == nil {
			return nil, fault.New(fault.Internal, "the record of key %s is missing or damaged", id)
		}
		keys = append(keys, all[id])
	}
	return keys, nil
}

func keyIDs(keys []*keyring.Key) (ids []string) {
	for _, k := range keys {
		ids = append(ids, k.ID)
	}
	return ids
}

// keyRevocation describes the changes made by revoking one key.
type keyRevocation struct {
	key         keyring.Key // the key after the revocation
	keyChanges  bool
	nodes       []keyring.Node
	sessionKeys []*keyring.SigningKey // keys of nodes that have left; see sessionKeysOfDeparted
}

func (r *keyRevocation) empty() bool { return !r.keyChanges && len(r.nodes)+len(r.sessionKeys) == 0 }

// keyRevocations has an entry for each key that a request covers, in the order of keyname.Covered.
type keyRevocations []keyRevocation

func (all keyRevocations) keys() (keys []*keyring.Key) {
	for i := range all {
		keys = append(keys, &all[i].key)
	}
	return keys
}

func (all keyRevocations) nodes() (nodes []keyring.Node) {
	for _, r := range all {
		nodes = append(nodes, r.nodes...)
	}
	return nodes
}

func (all keyRevocations) sessionKeys() (keys []*keyring.SigningKey) {
	for _, r := range all {
		keys = append(keys, r.sessionKeys...)
	}
	return keys
}

// with returns the receiver merged with the changes of a later commit. The receiver may be nil.
func (all keyRevocations) with(later keyRevocations) keyRevocations {
	sum := slices.Clone(later)
	for i, r := range all {
		sum[i].keyChanges = r.keyChanges || later[i].keyChanges
		sum[i].nodes = slices.Concat(r.nodes, later[i].nodes)
		sum[i].sessionKeys = slices.Concat(r.sessionKeys, later[i].sessionKeys)
	}
	return sum
}

// RevokeKey revokes the key with the given ID, or all keys with the given name, and returns the current key.
// Depending on the cascade, it also stops the nodes that joined with those keys and revokes the session keys
// of nodes that have left. A large revocation takes several commits, and the leader finishes it if the call
// is interrupted after the first commit. If everything is already revoked, nothing is changed or recorded.
//
// Repeating the call while a cascade is unfinished completes the cascade, skipping nodes that have been
// released since it started. Repeating the call after the cascade has finished stops those nodes again.
func (s *Service) RevokeKey(
	ctx context.Context, by string, req *iapmeshv1.RevokeKeyRequest,
) (*keyring.Key, []keyring.Node, revision.Revision, error) {
	done, at, err := s.revokeKeys(ctx, by, req)
	if err != nil {
		return nil, done.nodes(), at, err
	}
	return &done[0].key, done.nodes(), at, nil
}

// revokeKeys implements RevokeKey and returns the changes made for each key.
func (s *Service) revokeKeys(
	ctx context.Context, by string, req *iapmeshv1.RevokeKeyRequest,
) (keyRevocations, revision.Revision, error) {
	run := s.operations.Start(ctx, func(t *txn.Tx) (*iapmeshv1.Operation, error) {
		return s.newRevocationOp(t, by, req)
	})
	defer run.End()

	r := &keyRevoker{Service: s, run: run}
	if err := r.revoke(ctx); err != nil || r.done != nil {
		return r.done, run.At, err
	}

	// This is a retry of a revocation that has already finished.
	keys, err := s.committedKeys(run.Op.Items)
	if err == nil && len(keys) == 0 { // there were too many keys to store in the receipt
		keys, err = keyname.Covered(s.Source.Followed().Keyring.Keys, req.Key, s.WriteTime())
	}
	for _, k := range keys {
		r.done = append(r.done, keyRevocation{key: *k})
	}
	return r.done, run.At, err
}

func (s *Service) continueRevocation(ctx context.Context, run *operation.Run) error {
	return (&keyRevoker{Service: s, run: run}).revoke(ctx)
}

// newRevocationOp validates a key revocation request and returns the operation that executes it.
func (s *Service) newRevocationOp(
	t *txn.Tx, by string, req *iapmeshv1.RevokeKeyRequest,
) (*iapmeshv1.Operation, error) {
	keys, err := s.coveredKeys(t, req.Key)
	if err != nil {
		return nil, err
	}

	cascade := cmp.Or(state.CascadeOf(req.Cascade), keyring.CascadeKeep)
	if keys[0].ID == req.Key { // a key specified by ID must not already have a stronger cascade
		_, _, err := keyring.RevokeKey(*keys[0], nil, keyring.RevokeRequest{Cascade: cascade, Reason: req.Reason})
		if err != nil {
			return nil, err
		}
	}

	ids, byKey := keyIDs(keys), nodesByKey(t.View.Keyring, keys)
	op := operation.New(t, operation.RevokeKey, by,
		append(slices.Sorted(slices.Values(ids)), string(cascade))...)
	op.Items, op.Cascade, op.Reason = ids, req.Cascade, req.Reason
	op.Unsettled = unsettledNodes(byKey, t.Now)
	op.Completes = slices.ContainsFunc(keys, func(k *keyring.Key) bool {
		return k.Cascade == cascade && len(missedNodes(t.View.Keyring, k, byKey[k.ID])) > 0
	})
	return op, nil
}

func cascadeOf(op *iapmeshv1.Operation) keyring.Cascade {
	return cmp.Or(state.CascadeOf(op.Cascade), keyring.CascadeKeep)
}

// keyRevoker executes a key revocation, on behalf of either a request or the leader's background task.
type keyRevoker struct {
	*Service
	run  *operation.Run
	done keyRevocations // changes committed so far; nil before the first commit
}

func (r *keyRevoker) revoke(ctx context.Context) error {
	for r.run.More() {
		if err := r.revokeBatch(ctx); err != nil {
			return err
		}
	}
	return nil
}

// revokeBatch revokes the next keyBatch keys and stops their nodes. Each key gets a single audit record, even
// if the batch takes several commits.
func (r *keyRevoker) revokeBatch(ctx context.Context) error {
	series := r.Series()
	defer series.End(ctx)

	var recorded keyRevocations
	for batchDone := false; !batchDone && r.run.More(); {
		var written keyRevocations
		err := r.run.Next(ctx, "revoke key", series.Act, func(t *txn.Tx, op *iapmeshv1.Operation) (bool, error) {
			step, err := r.writeNext(t, op)
			if err != nil {
				return false, err
			}

			written, batchDone = step.written, step.batchDone
			if t.Writes() > 0 {
				r.record(t, op, recorded.with(written))
			}
			return step.more, nil
		})
		if err != nil {
			return err
		}

		if written != nil { // nil means that another run finished the operation
			recorded, r.done = recorded.with(written), r.done.with(written)
		}
	}
	return nil
}

// revocationStep describes one commit of a key revocation.
type revocationStep struct {
	written         keyRevocations
	batchDone, more bool
}

// writeNext adds as much of the remaining work to t as fits in one commit.
func (r *keyRevoker) writeNext(t *txn.Tx, op *iapmeshv1.Operation) (step revocationStep, _ error) {
	plan, err := r.planRevocation(t, op)
	if err != nil {
		return step, err
	}
	op.Command = []string{"revoke", "key", plan.lastToFinish(), "--cascade", string(cascadeOf(op))}

	// If the leader or quorum check fails before the first commit, refuse the whole request. If it fails later,
	// postpone only the control nodes.
	refusal := r.guardCascade(t, plan)
	if refusal != nil {
		for i := range plan {
			plan[i].nodes = slices.DeleteFunc(plan[i].nodes, isControl)
		}
		if r.run.Op == nil || plan.firstDue() == len(plan) {
			return step, refusal
		}
	}

	if r.run.Op == nil && receipt.From(t.Ctx) != nil {
		attachBlast(t.Ctx, r.snapshotOf(t.View).blast(plan.nodes(), plan.sessionKeys()))
	}

	step.written = make(keyRevocations, len(plan))
	for i := range plan {
		step.written[i].key = plan[i].key
	}

	first := plan.firstDue()
	end := min(first+keyBatch, len(plan))
	more, err := writeRevocations(t, plan[first:end], step.written[first:end])
	step.batchDone = !more
	step.more = more || refusal != nil || end+plan[end:].firstDue() < len(plan)

	for _, n := range step.written.nodes() {
		op.Unsettled = slices.DeleteFunc(op.Unsettled, func(id string) bool { return id == n.ID })
	}
	return step, err
}

// attachBlast stores the blast radius in the receipt, because a retry cannot recompute it once the nodes are
// stopped. If it is too large, node and key details are dropped first, and then the node list.
func attachBlast(ctx context.Context, full *iapmeshv1.BlastRadius) {
	bare := &iapmeshv1.BlastRadius{Sessions: full.Sessions, Routes: full.Routes,
		RegionSecrets: full.RegionSecrets, SshRoutes: full.SshRoutes, Findings: full.Findings}
	brief := proto.CloneOf(bare)
	for _, change := range full.Nodes {
		n := change.Node
		brief.Nodes = append(brief.Nodes, &iapmeshv1.NodeChange{Before: change.Before,
			Node: &iapmeshv1.Node{Id: n.Id, Name: n.Name, Region: n.Region, Roles: n.Roles, State: n.State}})
	}
	receipt.Attach(ctx, full, brief, bare)
}

func isControl(n keyring.Node) bool { return n.HasRole(keyring.RoleControl) }

// firstDue returns the index of the first key with work left, or the number of keys.
func (all keyRevocations) firstDue() int {
	for i := range all {
		if !all[i].empty() {
			return i
		}
	}
	return len(all)
}

// lastToFinish returns the ID of the key to report if the revocation gets stuck. It prefers a key with
// control nodes, because guardCascade can postpone them, and otherwise returns the last key with work left.
func (all keyRevocations) lastToFinish() (id string) {
	for i := range all {
		if slices.ContainsFunc(all[i].nodes, isControl) {
			return all[i].key.ID
		}
		if !all[i].empty() || id == "" {
			id = all[i].key.ID
		}
	}
	return id
}

// guardCascade returns an error if plan would stop the leader, or nodes that are needed for quorum.
func (s *Service) guardCascade(t *txn.Tx, plan keyRevocations) error {
	ids := nodeIDs(plan.nodes())
	switch {
	case plan[0].keyChanges:
		return s.mayCascade(t, ids)
	// Do not suggest the "keep" cascade in the error, because the key is already revoked.
	case slices.Contains(ids, s.NodeID):
		return s.mayRemove(t, s.NodeID)
	}
	return s.keepsQuorum(t, ids...)
}

// planRevocation returns the changes that op has yet to make.
func (s *Service) planRevocation(t *txn.Tx, op *iapmeshv1.Operation) (keyRevocations, error) {
	keys, err := s.committedKeys(op.Items)
	if err != nil {
		return nil, err
	}

	known := t.View.Keyring
	byKey := nodesByKey(known, keys)
	request := keyring.RevokeRequest{Cascade: cascadeOf(op), Reason: op.Reason, By: op.By, Now: t.Now,
		Unconfirmed: known.Unconfirmed()}
	ordered := cascadeStart{state.Time(op.OrderedAt), state.RevisionOf(op.OrderedRevision), op.Unsettled}

	plan := make(keyRevocations, len(keys))
	for i, k := range keys {
		start := ordered
		if op.Completes && k.Cascade == request.Cascade && k.CascadeRevision.Before(ordered.revision) {
			start = storedStart(k, byKey[k.ID])
			start.unsettled = op.Unsettled
		}
		nodes := slices.DeleteFunc(byKey[k.ID], func(n *keyring.Node) bool { return start.released(known, n) })

		p := &plan[i]
		p.key, p.nodes, err = keyring.RevokeKey(*k, nodes, request)
		if fault.Is(err, fault.Conflict) {
			// The key already has a stronger cascade and keeps it. That cascade may have been interrupted, so apply
			// the requested cascade to the nodes anyway.
			_, p.nodes, err = keyring.RevokeKey(keyring.Key{ID: k.ID}, nodes, request)
		}
		if err != nil {
			return nil, err
		}

		p.keyChanges = p.key.State != k.State || p.key.Cascade != k.Cascade
		if request.Cascade == keyring.CascadeQuarantine {
			p.sessionKeys = sessionKeysOfDeparted(known, nodes)
		}
	}
	return plan, nil
}

// nodesByKey is like keyring.Snapshot.NodesUnder for several keys, but lists each node only once. It prefers
// the key that a node is bound to, so that running nodes are stopped with the first batch of keys.
func nodesByKey(s *keyring.Snapshot, keys []*keyring.Key) map[string][]*keyring.Node {
	covered := map[string]bool{}
	for _, k := range keys {
		covered[k.ID] = true
	}

	byKey := map[string][]*keyring.Node{}
	for n := range s.AllNodes() {
		switch {
		case covered[n.BoundKey]:
			byKey[n.BoundKey] = append(byKey[n.BoundKey], n)
		case covered[n.ProvisioningKey]:
			byKey[n.ProvisioningKey] = append(byKey[n.ProvisioningKey], n)
		}
	}
	return byKey
}

// sessionKeysOfDeparted returns the valid session keys of any of the given nodes that have left, sorted by
// node.
//
// A quarantine cascade skips those nodes, so their keys are revoked separately. Otherwise, an attacker could
// join with a stolen key, leave before being detected, and keep a valid session key.
func sessionKeysOfDeparted(s *keyring.Snapshot, nodes []*keyring.Node) (keys []*keyring.SigningKey) {
	for _, n := range nodes {
		if n.State == keyring.NodeLeft {
			keys = append(keys, s.SigningKeysOf(n.ID)...)
		}
	}

	keys = slices.DeleteFunc(keys, func(k *keyring.SigningKey) bool { return !k.Verifies() })
	slices.SortStableFunc(keys, func(a, b *keyring.SigningKey) int { return cmp.Compare(a.Node, b.Node) })
	return keys
}

// writeRevocations writes all keys in plan, and as much of their cascade as fits in the commit. It adds what
// it writes to done.
func writeRevocations(t *txn.Tx, plan, done keyRevocations) (more bool, err error) {
	for i, p := range plan {
		if p.empty() {
			continue
		}
		if _, err := t.Key(p.key.ID); err != nil { // guards the commit against concurrent changes
			return false, err
		}
		t.Put(state.PutKey(&p.key))
		done[i].keyChanges = true
	}

	stopped := 0
	for i, p := range plan {
		for _, n := range runningFirst(t.View, p.nodes) {
			if stopped == cascadeBatch {
				return true, nil
			}
			if fits, err := stopNode(t, &n); err != nil || !fits {
				return true, err
			}
			done[i].nodes = append(done[i].nodes, n)
			stopped++
		}
	}

	for i, p := range plan {
		revoked, more, err := revokeSigningKeys(t, p.sessionKeys, "key "+p.key.ID+" revoked")
		done[i].sessionKeys = append(done[i].sessionKeys, revoked...)
		if err != nil || more {
			return more, err
		}
	}
	return false, nil
}

// stopNode writes a node that a cascade quarantines or revokes, if the commit has room for it.
func stopNode(t *txn.Tx, n *keyring.Node) (fits bool, err error) {
	if isFull(t) {
		return false, nil
	}

	was, err := t.Node(n.ID) // fails the commit if the node changes concurrently
	if err != nil {
		return false, err
	}
	if n.State == keyring.NodeRevoked {
		if all, err := revokeKnownKeys(t, was); err != nil || !all {
			return false, err
		}
	}

	t.Put(state.PutNode(n))
	return true, revokeSigningKeysOf(t, n.ID, n.Reason)
}

// record writes a separate audit record for each key, because every release can read that format during a
// restore.
func (r *keyRevoker) record(t *txn.Tx, op *iapmeshv1.Operation, done keyRevocations) {
	for _, d := range done {
		if d.empty() {
			continue
		}

		detail := map[string]string{"key": d.key.ID, "cascade": string(cascadeOf(op)), "reason": op.Reason,
			"nodes": strings.Join(nodeIDs(d.nodes), " ")}
		var kids []string
		for _, k := range d.sessionKeys {
			kids = append(kids, k.KID)
		}
		if len(kids) > 0 {
			detail["session_keys"] = strings.Join(kids, " ")
		}
		t.Record(action.RevokeKey, op.By, r.run.Detail(detail))
	}
}

// runningFirst moves the nodes that can still serve traffic to the front of a cascade, so that stopping them
// is not delayed by thousands of nodes that have left.
func runningFirst(v *state.View, changed []keyring.Node) []keyring.Node {
	next := 0
	for i := range changed {
		if was := v.Keyring.Nodes[changed[i].ID]; was != nil && was.Trusted() {
			changed[next], changed[i] = changed[i], changed[next]
			next++
		}
	}
	return changed
}

// revokeSigningKeys revokes as many of the given session keys as fit in the commit, and reports whether any
// remain.
func revokeSigningKeys(
	t *txn.Tx, keys []*keyring.SigningKey, reason string,
) (done []*keyring.SigningKey, more bool, err error) {
	for _, k := range keys {
		if !k.Verifies() { // invalid keys accumulate, and reading each one would add a guard to the commit
			continue
		}
		if isFull(t) {
			return done, true, nil
		}

		fresh, err := t.SigningKey(k.KID)
		if err != nil {
			return nil, false, err
		}
		if !fresh.Verifies() { // the key became invalid in the meantime
			continue
		}

		revoked, err := keyring.RevokeSigningKey(*fresh, reason, t.Now)
		if err != nil {
			return nil, false, err
		}
		t.Put(state.PutSigningKey(&revoked))
		done = append(done, k)
	}

	return done, false, nil
}
