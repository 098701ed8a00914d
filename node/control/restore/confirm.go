package restore

import (
	"bytes"
	"cmp"
	"context"
	"crypto/subtle"
	"encoding/hex"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Restoration returns the status of the last restore, including details that only the leader has, such as
// which nodes have not reported yet.
func (s *Service) Restoration(v *state.View) *iapmeshv1.RestorationStatus {
	out := Status(v)
	contents := &v.Keyring.Contents
	if contents.Restoration == nil {
		return out
	}

	// Compute the digest first, so that it never covers a claim that is missing from Problems.
	if len(contents.Restoration.Confirmed) == 0 {
		out.ListDigest = s.claims.digest(contents, out.ListDigest)
	}
	for _, w := range slices.Concat(s.refusalWarnings(v), disabledKeyWarnings(v, s.Now())) {
		out.Problems = append(out.Problems, w.Text)
	}
	if text := s.claims.verifiedProblem(contents, s.Now()); text != "" {
		out.Problems = append(out.Problems, text)
	}

	if r := contents.Unconfirmed(); r != nil {
		out.Unreported = s.restoredDenials.unreported(r, r.Pending(contents).Nodes)
		if text := s.claims.unverifiedProblem(contents); text != "" {
			out.Problems = append(out.Problems, text)
		}
	}
	return out
}

// Status returns the status of the last restore, based only on the replicated state.
func Status(v *state.View) *iapmeshv1.RestorationStatus {
	out := statusOf(&v.Keyring.Contents, v.Revision)
	if text := deviceCRLProblem(v); text != "" {
		out.Problems = append(out.Problems, text)
	}
	return out
}

// deviceCRLProblem returns a warning that a restore into a new storage engine has brought back old device
// CRLs, whose entries nodes do not report. It returns "" if no authority has a CRL, or once the restore is
// confirmed.
func deviceCRLProblem(v *state.View) string {
	if r := v.Keyring.Unconfirmed(); r == nil || r.Statement.SeedNode == "" {
		return ""
	}

	var names []string
	for name, a := range v.Config.DeviceAuthorities {
		if len(a.CRLURL) > 0 {
			names = append(names, name)
		}
	}
	if len(names) == 0 {
		return ""
	}

	slices.Sort(names)
	return "The restored CRLs of DeviceAuthority " + strings.Join(names, ", ") + " may lack recent " +
		"revocations. Those devices can sign in until the leader has fetched the CRLs again. Before you " +
		"confirm, check that the leader can reach each crl_url and its delta CRL, or block the devices " +
		"(iapmesh revoke device --block)"
}

func statusOf(c *keyring.Contents, at revision.Revision) *iapmeshv1.RestorationStatus {
	out := &iapmeshv1.RestorationStatus{Revision: state.RevisionProto(at), MeshId: c.Mesh.ID}
	r := c.Restoration
	if r == nil {
		return out
	}

	out.Restoration, out.Refused = state.RestorationProto(r), state.DenialsProto(r.Refused)
	if r.Phase == keyring.RestorationConfirmed {
		return out
	}

	out.Revoked = revokedCount(c)
	if text := soleSurvivorProblem(c, r); text != "" {
		out.Problems = append(out.Problems, text)
	}

	pending := r.Pending(c)
	switch {
	// Keep returning the confirmed digest. The list shrinks after the confirmation, but no other digest is
	// accepted.
	case len(r.Confirmed) > 0:
		out.ListDigest = r.Confirmed
	case r.Phase == keyring.RestorationAwaiting:
		out.ListDigest = r.Digest(pending)
	}

	for _, h := range pending.Keys {
		k := *c.Keys[h.ID]
		k.State, k.Reason = h.State, ""
		out.Keys = append(out.Keys, state.KeyProto(&k))
	}
	for _, h := range pending.Nodes {
		n := *c.Nodes[h.ID]
		n.State, n.Reason = h.State, ""
		out.Nodes = append(out.Nodes, state.NodeProto(&n))
	}
	for _, id := range pending.Admins {
		out.Admins = append(out.Admins, state.AdminProto(c.Admins[id]))
	}

	slices.SortFunc(out.Admins, func(a, b *iapmeshv1.Admin) int { return cmp.Compare(a.Name, b.Name) })
	return out
}

func revokedCount(c *keyring.Contents) *iapmeshv1.RevokedCount {
	out := &iapmeshv1.RevokedCount{}
	for _, k := range c.Keys {
		if k.State == keyring.KeyRevoked {
			out.Keys++
		}
	}

	for _, n := range c.Nodes {
		if n.State == keyring.NodeRevoked {
			out.Nodes++
		}
	}

	for _, a := range c.Admins {
		if !a.RevokedAt.IsZero() {
			out.Admins++
		}
	}

	for _, r := range c.Revocations[keyring.RevokeSubject] {
		if r.Block {
			out.Users++
		}
	}
	for _, r := range c.Revocations[keyring.RevokeDevice] {
		if r.Block {
			out.Devices++
		}
	}

	return out
}

// confirmBatch is the maximum number of keys and nodes that a confirmation releases in one commit.
const confirmBatch = 80

// ConfirmRestoration reopens the mesh and releases the keys and nodes on the restore list, apart from the
// exceptions, which are given by ID or name. digest identifies the list that the administrator reviewed. If
// the list has changed since, nothing happens. A node that has not reported its denials is released only if
// unreported is set, because it may be the only node that knows about a revocation.
//
// An exception can also quarantine a control node that the restore kept, unless that node is the leader or a
// voter.
//
// The first commit accepts the list. If the call is interrupted after that, FinishConfirmation does the rest.
// Repeating the call waits for the result, and repeating it with different exceptions returns Conflict.
func (s *Service) ConfirmRestoration(
	ctx context.Context, by string, digest []byte, except []string, unreported bool,
) (revision.Revision, error) {
	s.confirming.Add(1)
	defer s.confirming.Add(-1)
	series := s.Series()
	defer series.End(ctx)

	if _, accepted := receipt.Earlier(ctx, nil); accepted {
		return s.openMesh(ctx, series, by)
	}

	_, err := series.Act(ctx, "confirm the restoration", func(t *txn.Tx) error {
		r, err := s.acceptList(t, by, confirmation{digest, except, unreported})
		if err == nil && r.Phase != keyring.RestorationConfirmed {
			t.Certain = true // Commit even for a repeated call. The final commit replaces this audit record.
			recordConfirmation(t, by, r)
			receipt.Checkpoint(ctx)
		}
		return err
	})
	if err != nil {
		return revision.Revision{}, err
	}
	return s.openMesh(ctx, series, by)
}

// FinishConfirmation is a leader task that reopens the mesh if a confirmation was accepted but its request
// was interrupted.
func (s *Service) FinishConfirmation(ctx context.Context, v *state.View) error {
	r := v.Keyring.Unconfirmed()
	if r == nil || len(r.Confirmed) == 0 || s.confirming.Load() > 0 {
		return nil
	}

	series := s.Series()
	defer series.End(ctx)
	_, err := s.openMesh(ctx, series, r.ConfirmedBy)
	return err
}

// openMesh makes the remaining commits of a confirmation whose list was accepted.
func (s *Service) openMesh(
	ctx context.Context, series *txn.Series, by string,
) (at revision.Revision, err error) {
	for more := true; more; {
		if more, err = s.releaseBatch(ctx); err != nil {
			return at, err
		}
	}

	var opened *keyring.Restoration
	at, err = series.Act(ctx, "confirm the restoration", func(t *txn.Tx) error {
		opened = nil
		r, err := acceptedRestoration(t)
		if err != nil || r.Phase == keyring.RestorationConfirmed {
			return err
		}

		r.Phase, opened = keyring.RestorationConfirmed, r
		t.Put(state.PutRestoration(r))
		recordConfirmation(t, by, r)
		return nil
	})
	if err == nil && opened != nil {
		s.Logger.Info("an administrator confirmed the restore; the mesh is serving requests again",
			"by", by, "epoch", opened.Statement.NewEpoch,
			"revision", at.String())
	}
	return at, err
}

// acceptedRestoration returns the restoration whose list was accepted. It returns Conflict if another call
// finished the confirmation and a new restore has started since.
func acceptedRestoration(t *txn.Tx) (*keyring.Restoration, error) {
	r, err := t.Restoration()
	if err == nil && len(r.Confirmed) == 0 {
		return nil, fault.New(fault.Conflict, "the mesh was restored again: review the list (iapmesh get restore)")
	}
	return r, err
}

func recordConfirmation(t *txn.Tx, by string, r *keyring.Restoration) {
	detail := map[string]string{"list": hex.EncodeToString(r.Confirmed),
		"except": strings.Join(r.Except, " "), "open": txn.YesNo(r.Phase == keyring.RestorationConfirmed)}

	// The first node of a recreated mesh has no join record. These details allow its audit log to be verified
	// if a later restore loses the node.
	if n := t.View.Keyring.Nodes[r.Statement.SeedNode]; n != nil && r.Statement.Kind == keyring.RestoreSnapshot {
		var roles []string
		for _, role := range n.Roles {
			roles = append(roles, string(role))
		}
		maps.Copy(detail, map[string]string{
			"node": n.ID, "name": n.Name, "region": n.Region, "roles": strings.Join(roles, ","),
			"public_key": hex.EncodeToString(n.PublicKey), "provisioning_key": n.ProvisioningKey,
			"statement": hex.EncodeToString(r.Statement.Message()), "signature": hex.EncodeToString(r.Signature),
		})
	}
	t.Record(action.ConfirmRestore, by, detail)
}

// confirmation holds the arguments of ConfirmRestoration.
type confirmation struct {
	digest     []byte
	except     []string
	unreported bool
}

// acceptList stores the digest of the confirmed list and its exceptions. No other list can be confirmed
// afterward.
func (s *Service) acceptList(t *txn.Tx, by string, c confirmation) (*keyring.Restoration, error) {
	r, err := t.Restoration()
	switch {
	case fault.Is(err, fault.NotFound):
		return nil, fault.New(fault.Conflict, "this mesh was never restored: there is nothing to confirm")
	case err != nil:
		return nil, err
	case len(r.Confirmed) > 0 && bytes.Equal(r.Confirmed, c.digest):
		return r, checkSameExceptions(&t.View.Keyring.Contents, r, c.except) // a retry after a lost response
	case r.Phase == keyring.RestorationConfirmed:
		return nil, fault.New(fault.Conflict, "the restore was already confirmed by %s", r.ConfirmedBy)
	case r.Phase != keyring.RestorationAwaiting:
		return nil, fault.New(fault.Conflict,
			"the snapshot is not yet restored: run iapmesh restore snapshot again with the same file")
	case len(r.Confirmed) > 0:
		return nil, fault.New(fault.Conflict, "another list is being confirmed by %s", r.ConfirmedBy)
	}

	pending := r.Pending(&t.View.Keyring.Contents)
	if subtle.ConstantTimeCompare(s.claims.digest(&t.View.Keyring.Contents, r.Digest(pending)), c.digest) != 1 {
		return nil, fault.New(fault.Conflict,
			"the list has changed since you reviewed it: review it again (iapmesh get restore)")
	}

	if err := s.applyExceptions(t, r, pending, c.except); err != nil {
		return nil, err
	}
	if err := s.checkNodesReported(&t.View.Keyring.Contents, r, pending, c.unreported); err != nil {
		return nil, err
	}

	r.Confirmed, r.ConfirmedBy = c.digest, by
	t.Put(state.PutRestoration(r))
	return r, nil
}

// checkSameExceptions rejects a repeated confirmation whose exceptions differ from the original ones. New
// exceptions cannot take effect, because keys and nodes may already have been released.
func checkSameExceptions(c *keyring.Contents, r *keyring.Restoration, except []string) error {
	// Leave out the keys and nodes that were already suspended, quarantined or revoked before the confirmation,
	// because an exception given by name could match them too.
	var list keyring.RestoreList
	for _, h := range r.List.Keys {
		k := c.Keys[h.ID]
		if k != nil && (slices.Contains(r.Except, h.ID) || k.Reason == r.Reason() ||
			k.State != keyring.KeyRevoked && k.State != keyring.KeySuspended) {
			list.Keys = append(list.Keys, h)
		}
	}

	for _, h := range r.List.Nodes {
		n := c.Node(h.ID)
		if n != nil && (slices.Contains(r.Except, h.ID) || n.Reason == r.Reason() || n.Trusted()) {
			list.Nodes = append(list.Nodes, h)
		}
	}

	for _, id := range r.Kept {
		if slices.Contains(r.Except, id) && c.Node(id) != nil {
			list.Nodes = append(list.Nodes, keyring.HeldNode{ID: id})
		}
	}

	if ids, err := resolveExceptions(c, list, except); err == nil && slices.Equal(ids, r.Except) {
		return nil
	}
	return fault.New(fault.Conflict, "%s already confirmed this list with different exceptions (%s), which "+
		"cannot be changed. To stop another key or node, use iapmesh suspend key or iapmesh quarantine node",
		r.ConfirmedBy, cmp.Or(strings.Join(r.Except, " "), "none"))
}

// checkNodesReported returns Conflict if the confirmation would release nodes that have not reported their
// denials, unless unreported is set.
func (s *Service) checkNodesReported(
	contents *keyring.Contents, r *keyring.Restoration, pending keyring.RestoreList, unreported bool,
) error {
	for _, w := range s.RefusalWarnings(s.Source.Load()) {
		listed := slices.ContainsFunc(pending.Nodes, func(n keyring.HeldNode) bool { return n.ID == w.Subject })
		if listed && !unreported && !slices.Contains(r.Except, w.Subject) {
			return fault.New(fault.Conflict, "%s", w.Text)
		}
	}

	silent := s.claims.stillReporting(contents, s.Now())
	for _, id := range s.restoredDenials.unreported(r, pending.Nodes) {
		if !slices.Contains(r.Except, id) {
			silent = append(silent, contents.Nodes[id].Name)
		}
	}
	if len(silent) == 0 || unreported {
		return nil
	}

	slices.Sort(silent)
	names := strings.Join(silent[:min(len(silent), 5)], ", ")
	if len(silent) > 5 {
		names += ", …"
	}
	if len(silent) == 1 {
		return fault.New(fault.Conflict,
			"1 node that would be released has not reported its denials yet: %s", names)
	}
	return fault.New(fault.Conflict,
		"%d nodes that would be released have not reported their denials yet: %s", len(silent), names)
}

// resolveExceptions resolves exceptions, given by ID or name, to the sorted IDs of the pending entries.
func resolveExceptions(c *keyring.Contents, pending keyring.RestoreList, except []string) ([]string, error) {
	var out []string
	for _, ref := range except {
		found := false
		for _, k := range pending.Keys {
			if k.ID == ref || c.Keys[k.ID].Name == ref {
				out, found = append(out, k.ID), true
			}
		}
		for _, n := range pending.Nodes {
			if n.ID == ref || c.Node(n.ID).Name == ref {
				out, found = append(out, n.ID), true
			}
		}
		if !found {
			return nil, unknownException(c, ref)
		}
	}

	slices.Sort(out)
	return slices.Compact(out), nil
}

// releaseBatch commits the next batch of the confirmed list. Each key or node is either released or, if it is
// an exception, marked as excluded.
func (s *Service) releaseBatch(ctx context.Context) (more bool, err error) {
	_, err = s.Act(ctx, "confirm the restoration", func(t *txn.Tx) error {
		r, err := acceptedRestoration(t)
		if err != nil {
			return err
		}

		t.Listed = true
		t.Upkeep(action.Step)
		pending := r.Pending(&t.View.Keyring.Contents)
		more = len(pending.Keys)+len(pending.Nodes) > confirmBatch
		left := confirmBatch

		for _, h := range pending.Keys[:min(left, len(pending.Keys))] {
			left--
			k, err := t.Key(h.ID)
			if err != nil {
				return err
			}
			after := *k
			if slices.Contains(r.Except, h.ID) {
				after.Reason = r.HeldByRestore()
			} else if after, err = keyring.ReleaseHeldKey(*k, h, r, t.Now); err != nil {
				return err
			}
			t.Put(state.PutKey(&after))
		}

		for _, h := range pending.Nodes[:min(left, len(pending.Nodes))] {
			n, err := t.Node(h.ID)
			if err != nil {
				return err
			}
			after := *n
			if slices.Contains(r.Except, h.ID) {
				after.Reason = r.HeldByRestore()
			} else if after, err = keyring.ReleaseHeldNode(*n, h, r, t.Now); err != nil {
				return err
			}
			t.Put(state.PutNode(&after))
		}
		return nil
	})
	return more, err
}
