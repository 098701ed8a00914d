package keyring

import (
	"errors"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// MinReplaceAfter is the minimum Key.ReplaceAfter. It keeps a node that is merely restarting from being
// replaced.
const MinReplaceAfter = time.Minute

// ErrNotYetSilent indicates that a join must be retried later, because the node that it would replace has
// reported too recently.
var ErrNotYetSilent = errors.New("this node replaces it once it has been silent")

// NodeNamed returns the trusted node with the given name, or nil if the name is available.
func (s *Snapshot) NodeNamed(name string) *Node {
	for _, n := range s.Nodes {
		if n.Name == name && n.Trusted() {
			return n
		}
	}
	return nil
}

// ReplaceNode marks old as left so that a new node, which is joining with key k, can take its name. A key can
// replace only nodes in the same region that are bound to the key or to its predecessors or successors.
// ReplaceNode returns Conflict if an administrator has to remove old. It returns ErrNotYetSilent, with kind
// Unavailable, if the joining node should retry later.
func (s *Snapshot) ReplaceNode(k *Key, old Node, by *Node, silentSince time.Time) (Node, error) {
	now, why, tip := by.EnrolledAt, "", ""
	switch silent := now.Sub(silentSince); {
	case k.ReplaceAfter == 0:
		tip = ". With a key that has --replace-after, a new node replaces a silent one of that key by itself"
	case !s.sharingLimit(k.ID)[old.BoundKey]:
		why = ", and key " + k.ID + " can replace only its own nodes"
	case old.Region != by.Region:
		why = ", and a node can replace only one of its own region"
	case silentSince.IsZero() || silent < k.ReplaceAfter:
		return old, fault.WithCode(fault.New(fault.Unavailable, "name %q belongs to node %s in %s: %w for %v. If "+
			"it is gone, an administrator can remove it at once: iapmesh delete node %[1]s", old.Name, old.ID,
			old.Region, ErrNotYetSilent, k.ReplaceAfter), diag.ErrorAlreadyExists, diag.Node.Ref(old.ID))
	default:
		return MarkNodeLeft(old, "replaced by node "+by.ID, now)
	}

	return old, fault.WithCode(fault.New(fault.Conflict, "name %q belongs to node %s in %s%s. Choose another "+
		"name. Or, if that node is gone, an administrator can remove it: iapmesh delete node %[1]s%[5]s", old.Name,
		old.ID, old.Region, why, tip), diag.ErrorAlreadyExists, diag.Node.Ref(old.ID))
}
