package secrets

import (
	"context"
	"crypto/ed25519"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/operation"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// MoveSigningKeys activates announced keys once every live node can verify them, and retires keys whose
// tokens have all expired.
func (s *Service) MoveSigningKeys(ctx context.Context, v *state.View) error {
	var moves []txn.Routine
	facts := sync.OnceValue(func() keyring.PromoteFacts { return s.Facts(v, rollout.SigningKeys).Distinct() })
	now := s.Clock.Confirmed()

	// Session keys that were announced in one commit become ready together.
	sessionKeysReady := map[revision.Revision]bool{}
	isReady := func(k *keyring.SigningKey) bool {
		if k.Kind != keyring.SigningSession {
			return s.readiness(facts(), k).Ready
		}
		if _, known := sessionKeysReady[k.Revision]; !known {
			sessionKeysReady[k.Revision] = s.readiness(facts(), k).Ready
		}
		return sessionKeysReady[k.Revision]
	}

	for _, k := range v.Keyring.SigningKeys {
		switch {
		case k.State == keyring.SigningAnnounced && isReady(k):
			move := moveSigningKey(k, 2, promote)
			move.Urgent = move.Urgent || v.Keyring.ActiveSessionKey(k.Node) == nil
			moves = append(moves, move)
		case k.State == keyring.SigningVerifyOnly:
			known := s.signerStoppedAt(v, k)
			if _, expired := keyring.SweepSigningKey(*k, known, now); expired {
				moves = append(moves, moveSigningKey(k, 1, s.retire(known)))
			}
		case k.State == keyring.SigningRetired:
			delete(s.stopped, k.KID)
			moves = append(moves, moveSigningKey(k, 2, s.destroy))
		}
	}
	return s.ActSoon(ctx, moves)
}

// signingStep moves a key to its next state, and returns all keys that change as a result.
type signingStep func(*txn.Tx, *keyring.SigningKey) ([]keyring.SigningKey, error)

// moveSigningKey returns a routine that applies step to a key, unless the key's state has changed in the
// meantime. Only session keys are batched, because there is one for each node.
func moveSigningKey(due *keyring.SigningKey, records int, step signingStep) txn.Routine {
	decide := func(t *txn.Tx) error {
		k, err := t.SigningKey(due.KID)
		if err != nil || k.State != due.State {
			return err
		}
		moved, err := step(t, k)
		if err != nil {
			return err
		}

		for i := range moved {
			if _, err := t.SigningKey(moved[i].KID); err != nil { // guard each changed key
				return err
			}
			t.Put(state.PutSigningKey(&moved[i]))
			if moved[i].KID == due.KID {
				t.Record(action.MoveSigningKey, "leader",
					map[string]string{"kid": due.KID, "from": string(due.State), "to": string(moved[i].State)})
			}
		}
		return nil
	}

	return txn.Routine{What: "move signing key " + due.KID, Records: records, Decide: decide,
		Urgent: due.Kind != keyring.SigningSession}
}

func promote(t *txn.Tx, k *keyring.SigningKey) ([]keyring.SigningKey, error) {
	return keyring.Promote(*k, slotOf(t.View, k), t.Now)
}

func (s *Service) retire(knownSince time.Time) signingStep {
	return func(_ *txn.Tx, k *keyring.SigningKey) ([]keyring.SigningKey, error) {
		swept, _ := keyring.SweepSigningKey(*k, knownSince, s.Clock.Confirmed())
		return []keyring.SigningKey{swept}, nil
	}
}

// slotOf returns the keys in the same rotation slot as k, by key ID.
func slotOf(v *state.View, k *keyring.SigningKey) map[string]*keyring.SigningKey {
	keys := map[string]*keyring.SigningKey{}
	for _, o := range v.Keyring.KeysInSlot(k) {
		keys[o.KID] = o
	}
	return keys
}

// signerStoppedAt returns when a session key's node first acknowledged that the key no longer signs, or the
// zero time if it has not. A new leader waits for a new acknowledgment. For assertion keys, which have many
// holders and tokens that last only minutes, the time in the key's record is sufficient.
func (s *Service) signerStoppedAt(v *state.View, k *keyring.SigningKey) time.Time {
	holder := v.Keyring.Nodes[k.Node]
	if k.Kind != keyring.SigningSession || holder == nil || !holder.Trusted() || v.Keyring.Absent(holder) {
		return k.StateSince
	}
	report, ok := s.Reports.Get(holder.ID)
	switch {
	case !ok || state.RevisionOf(report.GetRevision()).Before(k.Revision):
		delete(s.stopped, k.KID)
		return time.Time{}
	case s.stopped[k.KID].IsZero():
		s.stopped[k.KID] = report.At
	}
	return s.AsConfirmed(s.stopped[k.KID])
}

// destroy deletes the private key of a retired assertion key or SSH CA. A private session key is stored only
// on its node, which deletes the key itself.
func (s *Service) destroy(t *txn.Tx, k *keyring.SigningKey) ([]keyring.SigningKey, error) {
	if k.Kind != keyring.SigningSession {
		path := state.SecretPath(keyring.AssertionGroup(k.Region, k.RouteSelector), k.KID)
		if _, err := t.Get(path); err != nil {
			return nil, err
		}
		t.Delete(path)
	}
	gone, err := keyring.DestroySigningKey(*k, t.Now)
	return []keyring.SigningKey{gone}, err
}

// Readiness reports whether an announced key may start signing, and which nodes it is waiting for.
func (s *Service) Readiness(v *state.View, k *keyring.SigningKey) keyring.Readiness {
	return s.readiness(s.Facts(v, rollout.SigningKeys), k)
}

func (s *Service) readiness(facts keyring.PromoteFacts, k *keyring.SigningKey) keyring.Readiness {
	r := keyring.ReadyToPromote(*k, facts)
	if k.Kind == keyring.SigningSSH && s.Clock.Confirmed().Before(r.NotBefore) {
		r.Ready = false // servers that do not trust the CA yet would refuse all users
	}
	return r
}

// ForgetSigningKeys deletes the records of keys that were destroyed long ago.
func (s *Service) ForgetSigningKeys(ctx context.Context, v *state.View) error {
	var routines []txn.Routine
	now := s.Clock.Confirmed()
	for kid, k := range v.Keyring.SigningKeys {
		if k.Forgotten(now) {
			routines = append(routines, txn.Routine{What: "forget signing key " + kid, Records: 2,
				Decide: func(t *txn.Tx) error { return s.forgetSigningKey(t, kid) }})
		}
	}
	return s.ActSoon(ctx, routines)
}

func (s *Service) forgetSigningKey(t *txn.Tx, kid string) error {
	t.Upkeep(action.Expiry)
	k, err := t.SigningKey(kid)
	if err != nil || !k.Forgotten(s.Clock.Confirmed()) {
		return err
	}
	t.Delete(state.SigningKeyPath(kid))
	// The private key of a revoked assertion key may still be stored.
	if k.State == keyring.SigningRevoked && k.Kind == keyring.SigningAssertion {
		t.Delete(state.SecretPath(keyring.AssertionGroup(k.Region, k.RouteSelector), kid))
	}
	return nil
}

// AnnounceSigningKey publishes a node's next session key. The request must prove possession of the private
// key.
func (s *Service) AnnounceSigningKey(
	ctx context.Context, nodeID string, req *iapmeshv1.AnnounceSigningKeyRequest,
) (revision.Revision, error) {
	if len(req.PublicKey) != ed25519.PublicKeySize ||
		!ed25519.Verify(req.PublicKey, keyring.AnnouncementMessage(nodeID), req.Proof) {
		return revision.Revision{}, fault.New(fault.Denied,
			"announce a session key: invalid proof of possession from node %s", nodeID)
	}
	v := s.Source.Load()
	return s.ActInBatch(ctx, txn.Routine{What: "announce a session key of " + nodeID, Records: 1,
		Urgent: v == nil || v.Keyring.ActiveSessionKey(nodeID) == nil, // the node cannot sign users in until then
		Decide: func(t *txn.Tx) error { return announceSessionKey(t, nodeID, req.PublicKey) }})
}

// announceSessionKey writes a node's announced session key. It guards only the node's record, so that twice
// as many keys fit in a commit. This is safe because signing keys are created only within Act, so none can
// appear between the read and the commit.
func announceSessionKey(t *txn.Tx, nodeID string, pub ed25519.PublicKey) error {
	t.Upkeep(action.OfNodes)
	n, err := t.Node(nodeID)
	if err != nil {
		return err
	}

	kid := keyring.SigningKID(keyring.SigningSession, pub)
	keys := slotOf(t.View, &keyring.SigningKey{Kind: keyring.SigningSession, Node: nodeID})
	exists, err := t.Exists(state.SigningKeyPath(kid))
	if exists {
		keys[kid], err = t.SigningKey(kid)
	}
	if err != nil {
		return err
	}

	k, err := keyring.AnnounceSessionKey(*n, pub, keys, t.Now)
	if err == nil {
		t.Put(state.PutSigningKey(&k))
	}
	return err
}

// RotateSigningKeys requests successors for the active signing keys that match req's kind, node and region.
// SSH CAs are never included. It is safe to repeat. If the call is interrupted after its first commit, or
// would not finish well before its deadline, the leader completes the remaining keys.
func (s *Service) RotateSigningKeys(
	ctx context.Context, by string, req *iapmeshv1.RotateSigningKeysRequest,
) ([]string, revision.Revision, error) {
	run := s.operations.Start(ctx, func(t *txn.Tx) (*iapmeshv1.Operation, error) {
		return orderSigningRotation(t, by, req)
	})
	defer run.End()

	if err := s.askForSuccessors(ctx, run); err != nil {
		return nil, run.At, err
	}
	return run.Op.Items, run.At, nil
}

func orderSigningRotation(
	t *txn.Tx, by string, req *iapmeshv1.RotateSigningKeysRequest,
) (*iapmeshv1.Operation, error) {
	node := ""
	if req.Node != "" {
		n, err := t.View.Keyring.FindNode(req.Node)
		if err != nil {
			return nil, err
		}
		node = n.ID
	}

	kind := state.SigningKindOf(req.Kind)
	var matching []string
	for _, k := range t.View.Keyring.SigningKeys {
		if k.State == keyring.SigningActive && (kind == "" || k.Kind == kind) && (node == "" || k.Node == node) &&
			(req.Region == "" || k.Region == req.Region) && k.Kind != keyring.SigningSSH {
			matching = append(matching, k.KID)
		}
	}
	if len(matching) == 0 {
		return nil, fault.New(fault.NotFound, "no active signing key matches")
	}
	slices.Sort(matching)

	command := rotateCommand("session-keys", req.Force, "--kind", string(kind), "--node", node,
		"--region", req.Region)
	op := operation.New(t, operation.RotateSigningKeys, by, command...)
	op.Items, op.Force, op.Command = matching, req.Force, command
	return op, nil
}

// rotateCommand returns the arguments of "iapmesh rotate". flags holds name and value pairs. Pairs with an
// empty value are omitted.
func rotateCommand(what string, force bool, flags ...string) []string {
	command := []string{"rotate", what}
	for flag := range slices.Chunk(flags, 2) {
		if flag[1] != "" {
			command = append(command, flag...)
		}
	}

	if force {
		command = append(command, "--force")
	}
	return command
}

// askForSuccessors commits the remaining batches of a signing key rotation.
func (s *Service) askForSuccessors(ctx context.Context, run *operation.Run) error {
	series := s.Series()
	defer series.End(ctx)

	began := time.Now()
	var rotating []string
	for run.More() {
		var asked []string
		err := run.Next(ctx, "rotate signing keys", series.Act,
			func(t *txn.Tx, op *iapmeshv1.Operation) (_ bool, err error) {
				batch, more := operation.Take(op, txn.FullBatch)
				if asked, err = askToRotate(t, batch); len(asked) > 0 {
					t.Record(action.RotateSigningKeys, op.By,
						run.Detail(map[string]string{"kids": strings.Join(slices.Concat(rotating, asked), ",")}))
				}
				return more, err
			})
		if err != nil {
			return err
		}
		rotating = append(rotating, asked...)

		// Thousands of keys can take longer than the client's deadline. Respond in time, and leave the rest to
		// the leader.
		if deadline, ok := ctx.Deadline(); ok && time.Until(deadline) < 2*time.Since(began) {
			break
		}
	}

	if len(rotating) > 0 && run.Op.Force {
		s.Force(ctx, run.Op.By, rollout.SigningKeys)
	}
	return nil
}

// askToRotate requests a successor for each key that is still active, and returns the IDs of those keys.
func askToRotate(t *txn.Tx, kids []string) (asked []string, err error) {
	for _, kid := range kids {
		k, err := t.SigningKey(kid)
		if fault.Is(err, fault.NotFound) { // deleted since the rotation was requested
			continue
		}
		if err != nil {
			return nil, err
		}
		if k.State != keyring.SigningActive {
			continue
		}

		next, err := keyring.RequestRotation(*k)
		if err != nil {
			return nil, err
		}
		t.Put(state.PutSigningKey(&next))
		asked = append(asked, kid)
	}
	return asked, nil
}
