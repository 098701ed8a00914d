package provision

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/secrets"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/sshca"
	"github.com/iapmesh/iapmesh/node/state/storedcert"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Deny applies a denial signed by an administrator on this node, and gossips it to all reachable nodes.
type Deny func(context.Context, *iapmeshv1.DenyRequest) (*iapmeshv1.DenyResponse, error)

// Register registers the administrative gRPC services for keys, nodes, revocations and administrators.
func (s *Service) Register(r grpc.ServiceRegistrar, deny Deny) {
	iapmeshv1.RegisterKeyServiceServer(r, &keyServer{Service: s})
	iapmeshv1.RegisterRotationServiceServer(r, s)
	iapmeshv1.RegisterNodeServiceServer(r, s)
	iapmeshv1.RegisterNodeRoleServiceServer(r, s)
	iapmeshv1.RegisterLineageServiceServer(r, s)
	iapmeshv1.RegisterRevocationServiceServer(r, &revocationServer{Service: s, deny: deny})
	iapmeshv1.RegisterAdminServiceServer(r, s)
}

type keyServer struct {
	iapmeshv1.UnimplementedKeyServiceServer
	*Service
}

// IssueKey implements KeyService.
func (s *keyServer) IssueKey(
	ctx context.Context, req *iapmeshv1.IssueKeyRequest,
) (*iapmeshv1.IssueKeyResponse, error) {
	key, at, err := s.Service.IssueKey(ctx, txn.Caller(ctx), req)
	if err != nil {
		return nil, err
	}
	return &iapmeshv1.IssueKeyResponse{Key: state.KeyProto(key), Rollout: s.Rollout(at)}, nil
}

// ListKeys implements KeyService.
func (s *keyServer) ListKeys(
	ctx context.Context, _ *iapmeshv1.ListKeysRequest,
) (*iapmeshv1.ListKeysResponse, error) {
	v, err := s.View()
	if err != nil {
		return nil, err
	}
	out := &iapmeshv1.ListKeysResponse{}
	for _, k := range v.Keyring.WithFormerUses(Keys(v)...) {
		out.Keys = append(out.Keys, state.KeyProto(k))
	}
	return out, nil
}

// GetKey implements KeyService.
func (s *keyServer) GetKey(
	_ context.Context, req *iapmeshv1.GetKeyRequest,
) (*iapmeshv1.GetKeyResponse, error) {
	v, err := s.View()
	if err != nil {
		return nil, err
	}
	key, err := v.Keyring.FindKey(req.Key)
	if err != nil {
		return nil, err
	}
	out := &iapmeshv1.GetKeyResponse{Key: state.KeyProto(v.Keyring.WithFormerUses(key)[0])}
	for _, n := range v.Keyring.NodesUnder(key.ID) {
		out.Nodes = append(out.Nodes, state.NodeProto(n))
	}
	return out, nil
}

// RotateKey implements KeyService.
func (s *keyServer) RotateKey(
	ctx context.Context, req *iapmeshv1.RotateKeyRequest,
) (*iapmeshv1.RotateKeyResponse, error) {
	before, after, at, err := s.Service.RotateKey(ctx, txn.Caller(ctx), req)
	if err != nil {
		return nil, err
	}
	return &iapmeshv1.RotateKeyResponse{Predecessor: state.KeyProto(before), Successor: state.KeyProto(after),
		Rollout: s.Rollout(at)}, nil
}

// RevokeKey implements KeyService.
func (s *keyServer) RevokeKey(
	ctx context.Context, req *iapmeshv1.RevokeKeyRequest,
) (*iapmeshv1.RevokeKeyResponse, error) {
	if req.DryRun {
		plan, blast, err := s.previewKeyRevocations(ctx, txn.Caller(ctx), req)
		if err != nil {
			return nil, err
		}
		keys := keyProtos(plan.keys())
		return &iapmeshv1.RevokeKeyResponse{Key: keys[0], Keys: keys, Blast: blast}, nil
	}

	before, err := s.Service.Snapshot()
	if err != nil {
		return nil, err
	}
	done, at, err := s.revokeKeys(ctx, txn.Caller(ctx), req)
	if err != nil {
		return nil, err
	}

	keys, blast := keyProtos(done.keys()), &iapmeshv1.BlastRadius{}
	if !receipt.Attached(ctx, blast) {
		blast = before.blast(done.nodes(), done.sessionKeys())
	}
	return &iapmeshv1.RevokeKeyResponse{Key: keys[0], Keys: keys, Rollout: s.Rollout(at), Blast: blast}, nil
}

// keyProtos converts keys to protobuf messages. It omits the recent uses of all keys but the first, so that a
// long rotation chain fits in one response.
func keyProtos(keys []*keyring.Key) []*iapmeshv1.ProvisioningKey {
	out := make([]*iapmeshv1.ProvisioningKey, len(keys))
	for i, k := range keys {
		out[i] = state.KeyProto(k)
		if i > 0 {
			out[i].RecentUses = nil
		}
	}
	return out
}

// SuspendKey implements KeyService.
func (s *keyServer) SuspendKey(
	ctx context.Context, req *iapmeshv1.SuspendKeyRequest,
) (*iapmeshv1.SuspendKeyResponse, error) {
	changed, at, err := s.suspendKeys(ctx, txn.Caller(ctx), req.Key, req.Reason)
	if err != nil {
		return nil, err
	}
	keys := keyProtos(changed)
	return &iapmeshv1.SuspendKeyResponse{Key: keys[0], Keys: keys, Rollout: s.Rollout(at)}, nil
}

// ResumeKey implements KeyService.
func (s *keyServer) ResumeKey(
	ctx context.Context, req *iapmeshv1.ResumeKeyRequest,
) (*iapmeshv1.ResumeKeyResponse, error) {
	changed, at, err := s.resumeKeys(ctx, txn.Caller(ctx), req.Key)
	if err != nil {
		return nil, err
	}
	keys := keyProtos(changed)
	return &iapmeshv1.ResumeKeyResponse{Key: keys[0], Keys: keys, Rollout: s.Rollout(at)}, nil
}

// ApproveKey implements KeyService.
func (s *keyServer) ApproveKey(
	ctx context.Context, req *iapmeshv1.ApproveKeyRequest,
) (*iapmeshv1.ApproveKeyResponse, error) {
	key, predecessor, at, err := s.Service.ApproveKey(ctx, txn.Caller(ctx), req.Key)
	if err != nil {
		return nil, err
	}
	out := approvalResponse(key, predecessor)
	out.Rollout = s.Rollout(at)
	return out, nil
}

// ListSigningKeys implements KeyService. It returns each signing key with its rollout status.
func (s *keyServer) ListSigningKeys(
	ctx context.Context, req *iapmeshv1.ListSigningKeysRequest,
) (*iapmeshv1.ListSigningKeysResponse, error) {
	v, err := s.View()
	if err != nil {
		return nil, err
	}
	keys := slices.SortedFunc(maps.Values(v.Keyring.SigningKeys), bySlot)
	return &iapmeshv1.ListSigningKeysResponse{Keys: s.OfSigningKeys(keys, req.GetSummary())}, nil
}

func bySlot(a, b *keyring.SigningKey) int {
	return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Region, b.Region), cmp.Compare(a.Node, b.Node),
		b.AnnouncedAt.Compare(a.AnnouncedAt), cmp.Compare(a.KID, b.KID))
}

// RotateSigningKeys implements KeyService.
func (s *keyServer) RotateSigningKeys(
	ctx context.Context, req *iapmeshv1.RotateSigningKeysRequest,
) (*iapmeshv1.RotateSigningKeysResponse, error) {
	kids, at, err := s.Secrets.RotateSigningKeys(ctx, txn.Caller(ctx), req)
	if err != nil {
		return nil, err
	}
	return &iapmeshv1.RotateSigningKeysResponse{Rotating: kids, Rollout: s.Rollout(at)}, nil
}

type revocationServer struct {
	iapmeshv1.UnimplementedRevocationServiceServer
	*Service
	deny Deny
}

// Revoke implements RevocationService.
func (s *revocationServer) Revoke(
	ctx context.Context, req *iapmeshv1.RevokeRequest,
) (*iapmeshv1.RevokeResponse, error) {
	before, err := s.View()
	if err != nil {
		return nil, err
	}
	if err := checkDeviceAuthority(before, req); err != nil {
		return nil, err
	}
	req, findings, err := s.withAddresses(ctx, withCanonicalDevice(before, req))
	if err != nil {
		return nil, err
	}

	out := &iapmeshv1.RevokeResponse{}
	at, retried := receipt.Earlier(ctx, out)
	if !retried {
		if out.Resolved, at, err = s.revoke(ctx, txn.Caller(ctx), req, nil); err != nil {
			return nil, err
		}
		out.SshRoutes = affectedSSHRoutes(before, req.Target, out.Resolved)
		findings = append(findings, replacedBlock(before, req, out.Resolved)...)
	}

	resolved := out.Resolved
	out.Rollout, out.Findings = s.Rollout(at), findings
	// Count the revoked sessions only on the first attempt, because they have already ended by the time of a
	// retry.
	if namesDevice(req) && !retried {
		s.addEndedSessions(ctx, before, out)
	}
	if req.Target == iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE {
		out.Findings = append(out.Findings, s.ExportFindings(before, resolved)...)
		if n := before.Keyring.Nodes[resolved]; n != nil {
			out.Findings = append(out.Findings, storedcert.Exposed(before, s.Secrets.Member, n)...)
		}
	}
	out.Warnings = finding.Texts(out.Findings)

	if req.EndApproved && req.Target == iapmeshv1.RevokeTarget_REVOKE_TARGET_USER {
		r := s.Source.Load().Keyring.Revocations[keyring.RevokeSubject][resolved]
		if r != nil && !retried { // a retry reads the memberships from its receipt
			out.EndedMemberships = approvedBy(before, r, s.Now())
		}
		out.EndedMemberships, at = s.awaitEndOfApprovals(ctx, out.EndedMemberships)
		out.Rollout = s.Rollout(at)
	}

	v := s.Source.Load().Keyring
	if r := v.BlockOf(&identity.Identity{Subject: resolved}); r != nil && blocksUser(req) {
		out.Addresses = state.BlockedAddressesProto(r.Addresses)
	}
	if req.Target == iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE && v.Nodes[resolved] != nil {
		out.RegionSecrets = secrets.KnownTo(v, v.Nodes[resolved])
	}
	return out, nil
}

// affectedSSHRoutes lists the routes whose SSH CA is replaced because a node or a signing key is revoked.
func affectedSSHRoutes(before *state.View, target iapmeshv1.RevokeTarget, id string) []string {
	if n := before.Keyring.Nodes[id]; n != nil && target == iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE {
		return sshca.NeedsOf(before).Routes(sshca.KnownTo(before.Keyring, n)...)
	}
	if k := before.Keyring.SigningKeys[id]; k != nil && k.Kind == keyring.SigningSSH && k.Verifies() {
		return sshca.NeedsOf(before).Routes(k)
	}
	return nil
}

// ListRevocations implements RevocationService. Signed denials that have not been committed yet are listed
// without a revision.
func (s *revocationServer) ListRevocations(
	ctx context.Context, _ *iapmeshv1.ListRevocationsRequest,
) (*iapmeshv1.ListRevocationsResponse, error) {
	v, err := s.View()
	if err != nil {
		return nil, err
	}

	out := &iapmeshv1.ListRevocationsResponse{}
	committed := s.Source.Followed().Keyring.Revocations
	for name, kind := range v.Keyring.Revocations {
		for value, r := range kind {
			status := &iapmeshv1.RevocationStatus{Revocation: state.RevocationProto(r)}
			if have := committed[name][value]; have != nil && have.Block == r.Block &&
				have.Addresses.Include(r.Addresses.List()...) {
				status.Revision = state.RevisionProto(r.Revision)
			}
			out.Revocations = append(out.Revocations, status)
		}
	}

	slices.SortFunc(out.Revocations, func(a, b *iapmeshv1.RevocationStatus) int {
		return cmp.Or(state.RevisionOf(b.Revision).Compare(state.RevisionOf(a.Revision)),
			cmp.Compare(a.Revocation.Value, b.Revocation.Value))
	})
	return out, nil
}

// LiftRevocation implements RevocationService.
func (s *revocationServer) LiftRevocation(
	ctx context.Context, req *iapmeshv1.LiftRevocationRequest,
) (*iapmeshv1.LiftRevocationResponse, error) {
	at, err := s.Service.Lift(ctx, txn.Caller(ctx), state.RevocationKindOf(req.Kind), req.Value)
	if err != nil {
		return nil, err
	}
	return &iapmeshv1.LiftRevocationResponse{Rollout: s.Rollout(at)}, nil
}

// Deny implements RevocationService. Any node accepts this call, because the denial is authenticated by its
// signature rather than by the connection.
func (s *revocationServer) Deny(
	ctx context.Context, req *iapmeshv1.DenyRequest,
) (*iapmeshv1.DenyResponse, error) {
	return s.deny(ctx, req)
}
