package provision

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// checkServiceExists returns NotFound if the configuration has no service with the given name.
func checkServiceExists(t *txn.Tx, name string) error {
	services := t.View.Config.Services
	if services[name] != nil {
		return nil
	}
	return fault.About(fault.New(fault.NotFound, "there is no service %.80q in the configuration%s", name,
		names.Suggest(name, slices.Sorted(maps.Keys(services)))), diag.Resource("Service").Ref(name))
}

// IssueKey registers a new provisioning key. Only the public key is stored.
func (s *Service) IssueKey(
	ctx context.Context, by string, req *iapmeshv1.IssueKeyRequest,
) (*keyring.Key, revision.Revision, error) {
	cidrs, err := prefixes(req.SourceCidrs)
	if err != nil {
		return nil, revision.Revision{}, err
	}
	public, rule, err := requestedRule(req)
	if err != nil {
		return nil, revision.Revision{}, err
	}

	grants := state.RolesOf(req.Grants)
	if req.Private {
		if len(grants) > 0 {
			return nil, revision.Revision{}, fault.New(fault.Invalid, "private: cannot be combined with grants")
		}
		grants = []keyring.Role{keyring.RoleProxy}
	}

	var issued keyring.Key
	at, err := s.Act(ctx, "issue key "+cmp.Or(req.Name, req.Service), func(t *txn.Tx) error {
		approval, err := needsApproval(t, grants)
		if err != nil {
			return err
		}
		if req.Service != "" {
			if err := checkServiceExists(t, req.Service); err != nil {
				return err
			}
		}

		issued, err = keyring.IssueKey(keyring.KeyRequest{
			PublicKey: public, Name: req.Name, Grants: grants, Private: req.Private,
			Service: req.Service, Regions: req.Regions, RouteSelector: req.RouteSelector,
			SourceCIDRs: cidrs, NotBefore: state.Time(req.NotBefore), TTL: req.Ttl.AsDuration(),
			MaxUses: req.MaxUses, MaxActive: req.MaxActive, ReplaceAfter: req.ReplaceAfter.AsDuration(),
			LeaveAfter: req.LeaveAfter.AsDuration(), NeedsApproval: approval || req.NeedsApproval,
			Token: rule.For(req.Name, t.View.Keyring.Mesh.TrustDomain), By: by, Now: t.Now,
		})
		if err == nil && (req.RotateEvery != nil || req.Rotator != "") {
			issued, err = schedule(t, issued, by, scheduleOf(req.RotateEvery, req.RotateGrace, req.Rotator))
		}
		if err != nil {
			return err
		}

		if err := checkKeyUnused(t, "key "+issued.ID, issued.PublicKey); err != nil {
			return err
		}
		if err := t.View.Keyring.CheckPrivateKey(&issued); err != nil {
			return err
		}
		if has := t.View.Keyring.NameTaken(issued.Name, t.Now); has != nil {
			return fault.WithCode(fault.New(fault.Conflict,
				"key %s already has the name %q and is %s: rotate or revoke that key, or choose another name", has.ID,
				has.Name, has.State), diag.ErrorAlreadyExists, diag.Key.Ref(has.ID))
		}

		t.Put(state.PutKey(&issued))
		recordIssue(t, by, &issued)
		receipt.Complete(ctx, &iapmeshv1.IssueKeyResponse{Key: state.KeyProto(&issued)})
		return nil
	})
	if err != nil {
		return nil, at, err
	}

	return &issued, at, nil
}

func recordIssue(t *txn.Tx, by string, issued *keyring.Key) {
	act := action.IssueKey
	if onlyAggregator(issued.Grants) {
		act = action.IssueAggregatorKey
	}
	t.Record(act, by, issueDetail(issued))
}

// issueDetail describes a new key for the audit log.
func issueDetail(issued *keyring.Key) map[string]string {
	detail := map[string]string{"key": issued.ID, "name": issued.Name,
		"grants": joined(issued.Grants), "state": string(issued.State)}
	if issued.Service != "" {
		detail["service"] = issued.Service
	}
	if issued.Private {
		detail["private"] = txn.YesNo(true)
	}
	if issued.ReplaceAfter != 0 {
		detail["replace_after"] = issued.ReplaceAfter.String()
	}
	if issued.LeaveAfter != 0 {
		detail["leave_after"] = issued.LeaveAfter.String()
	}

	addRule(detail, issued.Token)
	return detail
}

// onlyAggregator reports whether aggregator is the only role in roles. Such nodes are treated specially,
// because adding one is the way to recover from full audit spools.
func onlyAggregator(roles []keyring.Role) bool {
	return slices.Equal(roles, []keyring.Role{keyring.RoleAggregator})
}

// RotateKey replaces a key with a successor. If the successor requires approval, the old key stays active
// until the successor is approved.
func (s *Service) RotateKey(
	ctx context.Context, by string, req *iapmeshv1.RotateKeyRequest,
) (before, after *keyring.Key, at revision.Revision, err error) {
	at, err = s.Act(ctx, "rotate key", func(t *txn.Tx) error {
		k, err := t.FindKey(req.Key)
		if err != nil {
			return err
		}
		if waits := t.View.Keyring.SuccessorAwaiting(k.ID); waits != nil {
			return fault.New(fault.Conflict,
				"key %s: rotate: its successor %s awaits approval: approve or revoke the successor first", k.ID, waits.ID)
		}

		approval, err := needsApproval(t, k.Grants)
		if err != nil {
			return err
		}
		predecessor, successor, err := keyring.RotateKey(*k, keyring.RotateRequest{
			SuccessorPublicKey: req.SuccessorPublicKey, Grace: req.Grace.AsDuration(), TTL: req.Ttl.AsDuration(),
			NeedsApproval: approval || k.NeedsApproval, By: by, Now: t.Now,
		})
		if err != nil {
			return err
		}

		if err := checkKeyUnused(t, "key "+successor.ID, successor.PublicKey); err != nil {
			return err
		}

		t.Put(state.PutKey(&predecessor))
		t.Put(state.PutKey(&successor))
		before, after = &predecessor, &successor
		t.Record(action.RotateKey, by,
			map[string]string{"key": before.ID, "successor": after.ID, "state": string(after.State)})
		receipt.Complete(ctx,
			&iapmeshv1.RotateKeyResponse{Predecessor: state.KeyProto(before), Successor: state.KeyProto(after)})
		return nil
	})
	if err != nil {
		return nil, nil, at, err
	}

	return before, after, at, nil
}

func prefixes(cidrs []string) ([]netip.Prefix, error) {
	var out []netip.Prefix
	for _, s := range cidrs {
		p, err := netip.ParsePrefix(s)
		if err != nil {
			return nil, fault.New(fault.Invalid, "source_cidrs: %.60q: expected a CIDR such as 10.0.0.0/8", s)
		}
		out = append(out, p)
	}
	return out, nil
}

func nodeIDs(nodes []keyring.Node) []string {
	ids := make([]string, 0, len(nodes))
	for _, n := range nodes {
		ids = append(ids, n.ID)
	}
	return ids
}

func joined[S ~string](words []S) string {
	parts := make([]string, 0, len(words))
	for _, w := range words {
		parts = append(parts, string(w))
	}
	return strings.Join(parts, ",")
}

// Keys lists provisioning keys, newest first.
func Keys(v *state.View) []*keyring.Key {
	return slices.SortedFunc(maps.Values(v.Keyring.Keys), func(a, b *keyring.Key) int {
		return cmp.Or(b.CreatedAt.Compare(a.CreatedAt), strings.Compare(a.ID, b.ID))
	})
}

// ApproveKey activates a key that requires a second administrator's approval. If the key is a successor, it
// takes over immediately and its predecessor's grace period starts. The predecessor is then returned as well.
func (s *Service) ApproveKey(
	ctx context.Context, by, ref string,
) (approved, predecessor *keyring.Key, at revision.Revision, err error) {
	at, err = s.Act(ctx, "approve key", func(t *txn.Tx) error {
		found, err := t.View.Keyring.FindAwaiting(ref)
		if err != nil {
			return err
		}
		k, err := t.Key(found.ID)
		if err != nil {
			return err
		}

		r := keyring.ApproveRequest{By: by, Now: t.Now}
		if k.Predecessor != "" {
			if r.Predecessor, err = t.Key(k.Predecessor); err != nil {
				return err
			}
		}
		active, retired, err := keyring.ApproveKey(*k, r)
		if err != nil {
			return err
		}

		t.Put(state.PutKey(&active))
		detail := map[string]string{"key": active.ID, "name": active.Name, "grants": joined(active.Grants),
			"issued_by": active.CreatedBy}
		if retired != nil {
			t.Put(state.PutKey(retired))
			detail["predecessor"] = retired.ID
		}
		addRule(detail, active.Token)

		act := action.ApproveKey
		if onlyAggregator(active.Grants) {
			act = action.ApproveAggregatorKey
		}
		t.Record(act, by, detail)

		approved, predecessor = &active, retired
		receipt.Complete(ctx, approvalResponse(approved, predecessor))
		return nil
	})
	if err != nil {
		return nil, nil, at, err
	}

	return approved, predecessor, at, nil
}

// approvalResponse returns the response to ApproveKey, without its rollout. predecessor may be nil.
func approvalResponse(approved, predecessor *keyring.Key) *iapmeshv1.ApproveKeyResponse {
	out := &iapmeshv1.ApproveKeyResponse{Key: state.KeyProto(approved)}
	if predecessor != nil {
		out.Predecessor = state.KeyProto(predecessor)
	}
	return out
}

// needsApproval reports whether a key with these grants requires a second administrator's approval. It reads
// the manifest through t, so a concurrent configuration change fails the commit. It returns Unavailable if
// the current configuration is not in force on this node.
func needsApproval(t *txn.Tx, grants []keyring.Role) (bool, error) {
	if !slices.Contains(grants, keyring.RoleControl) {
		return false, nil
	}

	m, err := t.Manifest()
	if err != nil {
		return false, err
	}

	hashes := map[resource.Ref][32]byte{}
	for _, e := range m.Entries {
		if len(e.Hash) != 32 {
			return false, fault.New(fault.Internal, "manifest: %s/%s: hash of %d bytes", e.Kind, e.Name, len(e.Hash))
		}
		hashes[resource.Ref{Kind: e.Kind, Name: e.Name}] = [32]byte(e.Hash)
	}

	if t.View.Config.Digest != resource.Digest(hashes) {
		return false, fault.New(fault.Unavailable,
			"cannot tell whether a key that grants control requires approval: the configuration is not in force on "+
				"this node; check its log")
	}

	return t.View.Config.Settings != nil && t.View.Config.Settings.ControlKeyApproval, nil
}

// checkKeyUnused returns Conflict if the mesh already uses a public key for any purpose, because a signature
// made for one purpose could be accepted for another. The what argument describes the key in the error
// message.
func checkKeyUnused(t *txn.Tx, what string, public ed25519.PublicKey) error {
	return checkKeyAbsent(func(path string) (bool, error) {
		e, err := t.Get(path)
		return e != nil, err
	}, what, public)
}

// checkKeyAbsent is like checkKeyUnused, but looks records up with exists.
func checkKeyAbsent(exists func(path string) (bool, error), what string, public ed25519.PublicKey) error {
	for _, known := range []struct{ path, as string }{
		{state.KeyPath(keyring.KeyID(public)), "a provisioning key"},
		{state.AdminPath(keyring.AdminID(public)), "an administrator's"},
		{state.NodePath(keyring.NodeID(public)), "a node's"},
		{state.FormerPath(keyring.NodeID(public)), "a node's"},
		{state.SigningKeyPath(keyring.SigningKID(keyring.SigningSession, public)), "a session key"},
	} {
		have, err := exists(known.path)
		if err != nil {
			return err
		}
		if have {
			return fault.WithCode(fault.New(fault.Conflict, "%s: it is %s already: make a new key", what, known.as),
				diag.ErrorAlreadyExists, diag.Key.Ref(keyring.KeyID(public)))
		}
	}
	return nil
}
