package provision

import (
	"cmp"
	"context"
	"errors"
	"net/netip"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/jointoken"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// CheckJoin performs a dry run of a join against this node's view, and returns what the provisioning key
// allows. The caller must have verified the key's signature. Fields omitted from body are assumed to have
// values that the key allows.
func (s *Service) CheckJoin(
	ctx context.Context, body *iapmeshv1.CheckJoinBody, source netip.Addr,
) (*iapmeshv1.CheckJoinResponse, error) {
	v, err := s.View()
	if err != nil {
		return nil, err
	}
	key := v.Keyring.Keys[body.KeyId]
	if key == nil {
		return nil, errJoin
	}

	token, err := s.verifyToken(ctx, key, body.Token)
	if refusal, ok := errors.AsType[*jointoken.Refusal](err); ok {
		s.Logger.Warn("dry run of a join refused", "source", source.String(), "token_problem", refusal.Detail)
	}
	if err != nil {
		return nil, err
	}

	facts := keyring.JoinFacts{Now: s.Now(), Name: body.Name, Roles: state.RolesOf(body.Roles),
		Region: body.Region, SourceIP: source}
	if token != nil {
		facts.Voucher = &token.Voucher
		if v.Keyring.VouchedNode(facts.Voucher) != nil {
			return nil, fault.New(fault.Denied, "key %s: the token has admitted another node: each node needs its own",
				key.ID)
		}
	}

	if err := cmp.Or(v.Keyring.Closed(), wouldAdmit(v.Keyring, key, facts)); err != nil {
		return nil, err
	}

	return &iapmeshv1.CheckJoinResponse{KeyName: key.Name, Grants: state.RolesProto(key.Grants),
		KeyRegions: key.Regions, Private: key.Private, ControlNodes: ControlNodes(v, s.NodeID)}, nil
}

func wouldAdmit(s *keyring.Snapshot, key *keyring.Key, facts keyring.JoinFacts) error {
	node := &keyring.Node{Name: facts.Name, Region: facts.Region, Private: key.Private, EnrolledAt: facts.Now}
	if len(facts.Roles) == 0 { // service keys have no grants, so AdmitJoin rejects them
		facts.Roles = append(slices.Clone(key.Grants), keyring.RoleProxy)[:1]
	}
	if facts.Region == "" {
		facts.Region = append(slices.Clone(key.Regions), "any")[0]
	}

	old, oldID := s.NodeNamed(node.Name), ""
	if old != nil {
		oldID = old.ID
	}
	// Without a name, assume that the node may replace another node and take its slot.
	if node.Name != "" || key.ReplaceAfter == 0 {
		facts.ActiveNodes = s.CountActive(key.ID, oldID)
	}

	if _, err := keyring.AdmitJoin(*key, facts); err != nil {
		return err
	}

	if err := s.CheckPrivateRegion(node); err != nil || node.Name == "" {
		return err
	}
	if err := names.Valid("node name", node.Name); err != nil || old == nil {
		return err
	}
	if _, err := s.ReplaceNode(key, *old, node, time.Time{}); !errors.Is(err, keyring.ErrNotYetSilent) {
		return err
	}
	return nil // a real join would wait until the old node has been silent long enough
}
