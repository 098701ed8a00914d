package state

import (
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// FormerPath returns the store key of a former node.
func FormerPath(id string) string { return PrefixFormer + id }

// PutFormer encodes a former node.
func PutFormer(n *keyring.Node) store.Entry { return put(FormerPath(n.ID), NodeProto(n)) }

// FormerOf decodes a former node. It returns an error if the node is not a proxy that has left, because
// proxies need the records of all other nodes.
func FormerOf(p *iapmeshv1.Node) (*keyring.Node, error) {
	n, err := NodeOf(p)
	if err == nil && !n.MayBeFormer() {
		return nil, fault.New(fault.Internal, "node %s is not a proxy that has left", n.ID)
	}
	return n, err
}

// ReplacedBy returns the key that must be deleted when key is written, or "" if there is none. A node's
// record is stored under either PrefixNode or PrefixFormer, never both.
func ReplacedBy(key string) string {
	if id, ok := strings.CutPrefix(key, PrefixNode); ok {
		return FormerPath(id)
	}
	if id, ok := strings.CutPrefix(key, PrefixFormer); ok {
		return NodePath(id)
	}
	return ""
}

// GetsFormer reports whether node n receives the records of former nodes. n may be nil.
func GetsFormer(n *keyring.Node) bool {
	return n != nil && (n.HasRole(keyring.RoleControl) || n.HasRole(keyring.RoleAggregator))
}

// DueToMove returns the nodes whose records can move to PrefixFormer. A node that handled an access request
// stays until the request is deleted, because every proxy checks the request's nodes.
func (v *View) DueToMove(now time.Time) []*keyring.Node {
	named := map[string]bool{}
	if v.requests != nil {
		for _, r := range v.requests.byID {
			for _, id := range r.Nodes {
				named[id] = true
			}
		}
	}
	return v.Keyring.DueToMove(now, func(id string) bool { return named[id] })
}
