package secrets

import (
	"context"
	"maps"
	"slices"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Register registers InternalKeyService and SSHService with r.
func (s *Service) Register(r grpc.ServiceRegistrar) {
	iapmeshv1.RegisterInternalKeyServiceServer(r, &server{Service: s})
	iapmeshv1.RegisterSSHServiceServer(r, &sshServer{Service: s})
}

type server struct {
	iapmeshv1.UnimplementedInternalKeyServiceServer
	*Service
}

// RotateAuthority implements InternalKeyService.
func (s *server) RotateAuthority(
	ctx context.Context, req *iapmeshv1.RotateAuthorityRequest,
) (*iapmeshv1.RotateAuthorityResponse, error) {
	serial, _, err := s.Service.RotateAuthority(ctx, txn.Caller(ctx), req.Force)
	if err != nil {
		return nil, err
	}
	v, err := s.View()
	if err != nil {
		return nil, err
	}
	a := v.Keyring.Authorities[serial]
	if a == nil {
		return nil, fault.New(fault.Unavailable, "authority %s was created, but is not in this node's view yet",
			serial)
	}
	return &iapmeshv1.RotateAuthorityResponse{Authority: s.authorityStatus(v, a)}, nil
}

// ListAuthorities implements InternalKeyService.
func (s *server) ListAuthorities(
	ctx context.Context, _ *iapmeshv1.ListAuthoritiesRequest,
) (*iapmeshv1.ListAuthoritiesResponse, error) {
	v, err := s.View()
	if err != nil {
		return nil, err
	}
	out := &iapmeshv1.ListAuthoritiesResponse{NextRotation: state.Stamp(nextAuthority(v))}
	for _, a := range v.Keyring.AuthoritiesByAge() {
		out.Authorities = append(out.Authorities, s.authorityStatus(v, a))
	}
	return out, nil
}

func (s *server) authorityStatus(v *state.View, a *keyring.Authority) *iapmeshv1.AuthorityStatus {
	pin := keyring.Pin(a.Certificate)
	out := &iapmeshv1.AuthorityStatus{
		Authority: state.AuthorityProto(a), Pin: pin[:], ExpiresAt: state.Stamp(a.Certificate.NotAfter),
		Rollout: s.Rollout(a.Revision),
	}
	for _, h := range keyring.Holds(*a, v.Keyring.Contents, s.Now()) {
		out.Holds = append(out.Holds, &iapmeshv1.AuthorityHold{Kind: h.Kind, Id: h.ID, Name: h.Name,
			Until: state.Stamp(h.Until)})
	}
	return out
}

// ListRecipientGroups implements InternalKeyService. The leader handles the request, because it is a member
// of every group and can see them all.
func (s *server) ListRecipientGroups(
	ctx context.Context, _ *iapmeshv1.ListRecipientGroupsRequest,
) (*iapmeshv1.ListRecipientGroupsResponse, error) {
	v, err := s.View()
	if err != nil {
		return nil, err
	}
	out := &iapmeshv1.ListRecipientGroupsResponse{}
	for _, name := range slices.Sorted(maps.Keys(v.Keyring.Groups)) {
		out.RecipientGroups = append(out.RecipientGroups, groupStatus(v, v.Keyring.Groups[name]))
	}
	return out, nil
}

func groupStatus(v *state.View, a *keyring.RecipientGroup) *iapmeshv1.RecipientGroupStatus {
	out := &iapmeshv1.RecipientGroupStatus{
		Name: a.Name, Version: a.Version, RotatedAt: state.Stamp(a.RotatedAt),
		NextRotation: state.Stamp(nextGroupKey(v, a)), SecretsToReencrypt: uint32(len(staleSecrets(v, a))),
	}
	if at := exposureOf(v.Keyring, a).replaceAt(a); !at.IsZero() &&
		(out.NextRotation == nil || at.Before(out.NextRotation.AsTime())) {
		out.NextRotation = state.Stamp(at)
	}

	for _, w := range a.Wraps {
		out.Members = append(out.Members, w.Node)
	}
	for _, s := range v.Keyring.Secrets {
		if s.RecipientGroup == a.Name {
			out.Secrets = append(out.Secrets, s.Name)
		}
	}

	slices.Sort(out.Members)
	slices.Sort(out.Secrets)
	return out
}

// RotateRecipientGroup implements InternalKeyService.
func (s *server) RotateRecipientGroup(
	ctx context.Context, req *iapmeshv1.RotateRecipientGroupRequest,
) (*iapmeshv1.RotateRecipientGroupResponse, error) {
	at, err := s.Service.RotateRecipientGroup(ctx, txn.Caller(ctx), req.Name)
	if err != nil {
		return nil, err
	}
	v, err := s.View()
	if err != nil {
		return nil, err
	}
	a := v.Keyring.Groups[req.Name]
	if a == nil {
		return nil, fault.New(fault.NotFound, "no recipient group %s", req.Name)
	}
	return &iapmeshv1.RotateRecipientGroupResponse{RecipientGroup: groupStatus(v, a),
		Rollout: s.Rollout(at)}, nil
}

// GetGossipRing implements InternalKeyService.
func (s *server) GetGossipRing(
	ctx context.Context, _ *iapmeshv1.GetGossipRingRequest,
) (*iapmeshv1.GetGossipRingResponse, error) {
	v, err := s.View()
	if err != nil {
		return nil, err
	}
	ring := v.Keyring.GossipRing
	return &iapmeshv1.GetGossipRingResponse{
		Ring: state.GossipRingProto(ring), Rollout: s.Rollout(ring.Revision),
		NextRotation: state.Stamp(nextGossipKey(v)),
	}, nil
}

// RotateGossipKey implements InternalKeyService.
func (s *server) RotateGossipKey(
	ctx context.Context, req *iapmeshv1.RotateGossipKeyRequest,
) (*iapmeshv1.RotateGossipKeyResponse, error) {
	at, err := s.Service.RotateGossipKey(ctx, txn.Caller(ctx), req.Force)
	if err != nil {
		return nil, err
	}
	v, err := s.View()
	if err != nil {
		return nil, err
	}
	return &iapmeshv1.RotateGossipKeyResponse{Ring: state.GossipRingProto(v.Keyring.GossipRing),
		Rollout: s.Rollout(at)}, nil
}
