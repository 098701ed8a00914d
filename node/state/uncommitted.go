package state

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/cluster/store"
)

// WithNodesAndKeys returns a copy of v that includes uncommitted changes to nodes, provisioning keys and
// signing keys. It ignores all other entries, and keeps the revision. The result is only for the leader's
// next decision in the same commit, and must not be published.
func (v *View) WithNodesAndKeys(entries []store.Entry) *View {
	entries = slices.DeleteFunc(slices.Clone(entries), func(e store.Entry) bool {
		kind, _, _ := strings.Cut(e.Key, "/")
		return !slices.Contains([]string{PrefixNode, PrefixFormer, PrefixKey, PrefixSigningKey}, kind+"/")
	})
	if len(entries) == 0 {
		return v
	}

	b := builder{contents: cloneTouched(v.Keyring.Contents, entries)}
	for _, e := range entries {
		_ = b.record(e) // as in every view, a record that cannot be decoded is omitted
	}
	next := *v
	next.Keyring = v.Keyring.Next(v.Keyring.Revision, b.contents)
	return &next
}
