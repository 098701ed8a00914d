package verify

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"encoding/hex"
	"slices"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/text/names"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// The first node of `restore snapshot --new-mesh` has no join record. Instead, an owner signs the node's ID,
// and the signature is stored in the record that confirms the restore.

// confirmAction is the action of the record that confirms a restore.
const confirmAction = "snapshot.confirm"

// restoreDomain is the prefix of keyring.RestorationStatement.Message, which ends with the first node's ID.
const restoreDomain = "iapmesh/restoration/v1"

// findFounders returns the first nodes of restored meshes. Search results from aggregators are only hints:
// each node's details come from a record that the node itself has signed.
func (c *Check) findFounders(ctx context.Context) (found []*iapmeshv1.Node) {
	r := c.roster
	for _, claimed := range c.claimedFounders(ctx) {
		if r.nodes[claimed.Id] != nil {
			continue
		}

		r.nodes[claimed.Id] = claimed // added temporarily, to verify the node's log with its key
		for _, record := range c.membershipRecords(ctx, claimed) {
			if n := c.founder(record); n != nil && n.Id == claimed.Id {
				found = append(found, n)
			}
		}
		delete(r.nodes, claimed.Id)
	}
	return found
}

// claimedFounders searches the aggregators for restore confirmations. If a search fails, a founder's key may
// stay unknown, so that its log cannot be verified.
func (c *Check) claimedFounders(ctx context.Context) (found []*iapmeshv1.Node) {
	if len(c.Admins) == 0 {
		return nil
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	for _, a := range c.Aggregators {
		stream, err := a.Client.Query(ctx, &iapmeshv1.QueryRequest{Kind: string(audit.KindAdmin)})
		if err != nil {
			continue
		}
		for resp, err := stream.Recv(); err == nil; resp, err = stream.Recv() {
			record, _ := audit.Decode(resp.Record) // a corrupt record yields no node
			n := c.founder(record)
			if n != nil && !slices.ContainsFunc(found, func(have *iapmeshv1.Node) bool { return have.Id == n.Id }) {
				found = append(found, n)
			}
		}
	}
	return found
}

// founder returns the node that a record describes, if an owner has signed a restore for the node's key.
func (c *Check) founder(record audit.Record) *iapmeshv1.Node {
	if record.Detail["action"] != confirmAction {
		return nil
	}

	n := joinedNode(record)
	n.ProvisioningKey = record.Detail["provisioning_key"]
	statement, _ := hex.DecodeString(record.Detail["statement"]) // corrupt values fail verification
	signature, _ := hex.DecodeString(record.Detail["signature"])
	signed := func(a *iapmeshv1.Admin) bool {
		return a.Role == iapmeshv1.AdminRole_ADMIN_ROLE_OWNER && a.RevokedAt == nil &&
			len(a.PublicKey) == ed25519.PublicKeySize && ed25519.Verify(a.PublicKey, statement, signature)
	}

	if n.PublicKey == nil || names.Valid("node", n.Name) != nil ||
		!bytes.HasPrefix(statement, []byte(restoreDomain)) || !bytes.HasSuffix(statement, []byte(n.Id)) ||
		!slices.ContainsFunc(c.Admins, signed) {
		return nil
	}
	return n
}
