package provision

import (
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
)

// foundingReason is the reason in the audit records of a mesh's first owner and keys.
const foundingReason = "created with the mesh"

// RecordFounding declares the audit records of a new mesh's first owner and keys. Their actor is the first
// node, because no administrator exists yet.
func RecordFounding(t *txn.Tx, first *keyring.Node, owner *keyring.Admin, keys []keyring.Key) {
	by := "node/" + first.ID
	t.Record(action.IssueAdmin, by,
		map[string]string{"name": owner.Name, "id": owner.ID, "role": string(owner.Role), "reason": foundingReason})

	for i := range keys {
		detail := issueDetail(&keys[i])
		detail["reason"] = foundingReason
		t.Record(action.IssueKey, by, detail)
	}
}
