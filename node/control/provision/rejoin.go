package provision

import (
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// recordLostFormer recreates the record of a rejoining proxy's former identity if the mesh has lost that
// record. Aggregators need the record to accept the rest of that identity's audit log. The record is in the
// "left" state, so it grants nothing else. As with confirmFormer, an invalid proof does not fail the join.
func (s *Service) recordLostFormer(t *txn.Tx, j *joiner, successor *keyring.Node) error {
	claimed := j.body.FormerRecord
	former := keyring.Node{
		ID: keyring.NodeID(claimed.GetPublicKey()), PublicKey: claimed.GetPublicKey(),
		ProvisioningKey: claimed.GetProvisioningKey(), BoundKey: successor.BoundKey,
		Name: successor.Name, Region: successor.Region, Roles: successor.Roles, Private: successor.Private,
		RouteSelector: successor.RouteSelector, Addresses: successor.Addresses,
		State: keyring.NodeLeft, Reason: "rejoined after the mesh had lost its record",
		EnrolledAt: t.Now, StateSince: t.Now, CertExpiresAt: successor.CertExpiresAt,
	}

	if !successor.OnlyProxy() || former.ID == successor.ID ||
		former.PublicKey.Equal(successor.SessionPublicKey) ||
		!former.SignedFor(successor.ID, j.body.FormerSignature) || !mayClaimKey(t.View, claimed, successor) {
		return nil
	}
	if err := checkKeyUnused(t, "former node key", former.PublicKey); fault.Is(err, fault.Conflict) {
		return nil
	} else if err != nil {
		return err
	}

	if at := state.Time(claimed.EnrolledAt); at.Unix() > 0 && at.Before(t.Now) {
		former.EnrolledAt = at
	}
	if end := j.body.FormerAuditLogEnd; end != nil {
		s.Reports.HearAuditLogEnd(former.ID, end)
	}
	former.AuditLogEnd = s.AuditLogEnd(&former)

	t.Put(state.PutNode(&former))
	t.Record(action.NodeLeft, "key/"+j.body.KeyId,
		map[string]string{"node": former.ID, "name": former.Name, "reason": former.Reason})
	return nil
}

// mayClaimKey reports whether a joining node may attribute its former identity to the claimed provisioning
// key. This prevents it from adding records to an unrelated key's lineage. The claimed key must have the same
// name as the node's own key, or be a key that the mesh has lost.
func mayClaimKey(v *state.View, claimed *iapmeshv1.Node, successor *keyring.Node) bool {
	id := claimed.ProvisioningKey
	key, own := v.Keyring.Keys[id], v.Keyring.Keys[successor.ProvisioningKey]
	if key == nil {
		return len(id) == len(successor.ProvisioningKey) && names.Valid("key", "k"+id) == nil
	}
	return own != nil && key.Name == own.Name
}
