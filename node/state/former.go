package state

import (
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// FormerPath is where a former node lies.
func FormerPath(id string) string { return PrefixFormer + id }

// PutFormer encodes a former node.
func PutFormer(n *keyring.Node) store.Entry { return put(FormerPath(n.ID), NodeProto(n)) }

// FormerOf reads a former node. It refuses a record that proxies would have to know.
func FormerOf(p *iapmeshv1.Node) (*keyring.Node, error) {
	n, err := NodeOf(p)
	if err == nil && !n.MayBeFormer() {
		return nil, fault.New(fault.Internal, "node %s is not a proxy that has left", n.ID)
	}
	return n, err
}

// ReplacedBy is the key of the record that must be deleted when this key is written: a node's record is
// either among the nodes or among the former ones. It is empty for all other keys.
func ReplacedBy(key string) string {
	if id, ok := strings.CutPrefix(key, PrefixNode); ok {
		return FormerPath(id)
	}
	if id, ok := strings.CutPrefix(key, PrefixFormer); ok {
		return NodePath(id)
	}
	return ""
}

// GetsFormer reports whether a node gets the records of former nodes. n may be nil.
func GetsFormer(n *keyring.Node) bool {
	return n != nil && (n.HasRole(keyring.RoleControl) || n.HasRole(keyring.RoleAggregator))
}

// DueToMove returns the nodes whose records can move to PrefixFormer. One that a request for access went
// through stays as long as the request: every proxy checks it.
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
