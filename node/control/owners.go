package control

import (
	"slices"

	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// owners maps resources to their owners. An owner is an ID that a client chooses, such as the ID that the
// Terraform provider assigns to one resource in its state. It protects against accidental deletion by a
// previous owner. It is not access control, because a request that names no owner is never checked
// (docs/decisions/0111).
type owners map[resource.Ref]string

func ownersOf(m *iapmeshv1.Manifest) owners {
	o := owners{}
	for _, e := range m.Entries {
		if e.Owner != "" {
			o[resource.Ref{Kind: e.Kind, Name: e.Name}] = e.Owner
		}
	}
	return o
}

// removable returns refs without the resources whose current owner differs from the claimed owner.
func (o owners) removable(refs []resource.Ref, claimed map[string]string) []resource.Ref {
	return slices.DeleteFunc(slices.Clone(refs), func(ref resource.Ref) bool {
		claim, named := claimed[ref.String()]
		return named && o[ref] != "" && o[ref] != claim
	})
}

// assign sets the claimed owners on the applied resources. It returns the kind/name of each resource whose
// only change is the new owner.
func (o owners) assign(changes []*iapmeshv1.ResourceChange, claimed map[string]string) (adopted []string) {
	for _, ch := range changes {
		ref := resource.Ref{Kind: ch.Kind, Name: ch.Name}
		claim, named := claimed[ref.String()]
		if !named || claim == o[ref] {
			continue
		}

		o[ref] = claim
		if ch.Action == "unchanged" {
			adopted = append(adopted, ref.String())
		}
	}
	return adopted
}
