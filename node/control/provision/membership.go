package provision

import (
	"context"
	"crypto/x509"
	"time"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Confirm activates an enrolled node. The node calls it with its new certificate.
func (s *Service) Confirm(ctx context.Context, nodeID string) (revision.Revision, error) {
	return s.ActTogether(ctx, txn.Routine{What: "confirm", Records: 1, Decide: func(t *txn.Tx) error {
		t.Upkeep(action.OfNodes)
		n, err := t.Node(nodeID)
		if err != nil {
			return err
		}
		if n.State == keyring.NodeActive {
			return nil
		}
		confirmed, err := keyring.ConfirmNode(*n, t.Now)
		if err != nil {
			return err
		}
		t.Put(state.PutNode(&confirmed))
		return nil
	}})
}

// Renew issues a new certificate for an enrolled node's existing key, and reactivates the node if it has
// expired.
func (s *Service) Renew(ctx context.Context, nodeID string, csr []byte) (*iapmeshv1.RenewResponse, error) {
	request, err := keyring.ParseCSR(csr)
	if err != nil {
		return nil, err
	}

	var node keyring.Node
	decide := func(t *txn.Tx) error {
		t.Upkeep(action.OfNodes)
		n, err := t.Node(nodeID)
		if err != nil {
			return err
		}
		if !n.PublicKey.Equal(request.PublicKey) {
			return fault.New(fault.Denied, "node %s: the request is not for the node's own key", nodeID)
		}
		if !n.Trusted() {
			return fault.New(fault.Denied, "node %s is %s and cannot be issued a certificate", nodeID, n.State)
		}

		recovered, absence, returned := t.View.Keyring.RecoverNode(*n, t.Now)
		node = recovered
		node.CertExpiresAt = s.latest(t).Add(keyring.NodeCertLife)
		t.Put(state.PutNode(&node))
		if returned {
			t.Record(action.RecoverNode, "node/"+node.ID,
				map[string]string{"node": node.ID, "name": node.Name, "key": node.BoundKey,
					"reason": node.Reason, "away": absence.Truncate(time.Hour).String()})
		}
		return nil
	}

	if s.renewalMayWait(nodeID) {
		_, err = s.ActInBatch(ctx,
			txn.Routine{What: "renew the certificate of " + nodeID, Records: 1, Decide: decide})
	} else {
		_, err = s.ActConcurrently(ctx, "renew", decide)
	}
	if err != nil {
		return nil, err
	}

	cert, err := s.certify(&node, request)
	if err != nil {
		return nil, err
	}
	v, err := s.View()
	if err != nil {
		return nil, err
	}

	return &iapmeshv1.RenewResponse{Certificate: cert.Raw, Bundle: v.Keyring.Chain(cert)}, nil
}

// renewalMayWait reports whether a node's renewal can be delayed and batched with others. It is false if the
// node needs the certificate now or very soon.
func (s *Service) renewalMayWait(nodeID string) bool {
	v := s.Source.Load()
	if v == nil || v.Keyring.CountTrusted() < txn.LargeMesh {
		return false
	}
	n := v.Keyring.Nodes[nodeID]
	return n != nil && n.State == keyring.NodeActive && n.CertExpiresAt.Sub(s.Now()) > time.Minute
}

// Leave removes a node at its own request, unless the node may hold the only copy of some audit records.
func (s *Service) Leave(ctx context.Context, nodeID string) (at revision.Revision, err error) {
	err = s.withDeparture(ctx, false, func(d *departure) (err error) {
		at, err = s.leave(ctx, nodeID, d)
		return err
	})
	return at, err
}

// LeaveAcceptingLoss is like Leave, but does not check for other copies. That gives the node no new power,
// because it can delete its own records, and verification reports them until an owner accepts the loss.
func (s *Service) LeaveAcceptingLoss(ctx context.Context, nodeID string) (revision.Revision, error) {
	return s.leave(ctx, nodeID, &departure{Service: s, acceptLoss: true})
}

func (s *Service) leave(ctx context.Context, nodeID string, d *departure) (revision.Revision, error) {
	return s.Act(ctx, "leave", func(t *txn.Tx) error {
		n, err := t.Node(nodeID)
		if err != nil {
			return err
		}
		if err := s.keepsQuorum(t, nodeID); err != nil {
			return err
		}

		gone, err := keyring.MarkNodeLeft(*n, "left", t.Now)
		if err == nil && gone.State != n.State {
			err = d.complete(t, &gone)
		}
		if err != nil {
			return err
		}

		if gone.State == n.State { // the node had already left
			t.Upkeep(action.OfNodes)
		} else {
			recordLeave(t, &gone, d.acceptLoss)
		}
		t.Put(state.PutNode(&gone))
		return nil
	})
}

func (s *Service) stopSigning(t *txn.Tx, nodeID string) error {
	for _, k := range t.View.Keyring.SigningKeysOf(nodeID) {
		if k.State != keyring.SigningActive && k.State != keyring.SigningAnnounced {
			continue
		}
		fresh, err := t.SigningKey(k.KID)
		if err != nil {
			return err
		}
		stopped, err := keyring.StopSigning(*fresh, t.Now)
		if err != nil {
			return err
		}
		t.Put(state.PutSigningKey(&stopped))
	}
	return nil
}

// canCertify returns an error if this node cannot issue certificates.
func (s *Service) canCertify() error {
	v, err := s.View()
	if err == nil {
		_, _, err = s.Secrets.Authority(v)
	}
	return err
}

// certify issues a node's certificate under the active authority.
func (s *Service) certify(n *keyring.Node, csr *x509.CertificateRequest) (*x509.Certificate, error) {
	v, err := s.View()
	if err != nil {
		return nil, err
	}
	authority, key, err := s.Secrets.Authority(v)
	if err != nil {
		return nil, err
	}
	// After a clock jump, make the certificate valid at both the old and the new time, so that commands work
	// whichever time is right.
	now := s.Clock.Read()
	return keyring.IssueNode(*authority, key, csr, keyring.NodeTemplate{
		TrustDomain: v.Keyring.Mesh.TrustDomain, Region: n.Region, NodeID: n.ID,
		Control: n.HasRole(keyring.RoleControl), Now: now.Latest, ValidSince: now.Confirmed,
	})
}
