package changelog

import (
	"slices"

	"github.com/iapmesh/iapmesh/node/resource"
)

// newResource is a resource that a proposal creates. It may be a deleted resource under a new name.
type newResource struct {
	ref    resource.Ref
	fields fields
}

func (p Proposal) created() (out []newResource) {
	for _, ch := range p.Changes {
		if ch.Action == "create" {
			out = append(out, newResource{resource.Ref{Kind: ch.Kind, Name: ch.Name}, flatten(ch.After)})
		}
	}
	return out
}

// replaces reports whether the resource shares a host or an upstream with a deleted resource, or differs from
// it only in its name.
func (n newResource) replaces(deleted fields) bool {
	for _, path := range []string{"hosts", "upstreams.url"} {
		for leaf := range deleted[key{path: path}].leaves {
			if n.fields[key{path: path}].leaves[leaf] > 0 {
				return true
			}
		}
	}

	return !slices.ContainsFunc(keysOfBoth(deleted, n.fields), func(k key) bool {
		return k.path != "name" && value{key: k}.differs(deleted, n.fields)
	})
}
