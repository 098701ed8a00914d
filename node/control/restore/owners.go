package restore

import (
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// withoutOwners removes the resource owners from an encoded manifest. Terraform may have replaced a resource
// since the snapshot, and would be unable to delete it if the old owner were restored. See
// docs/decisions/0111.
func withoutOwners(manifest []byte) []byte {
	m, owned := new(iapmeshv1.Manifest), false
	if proto.Unmarshal(manifest, m) != nil {
		return manifest
	}

	for _, e := range m.Entries {
		owned = owned || e.Owner != ""
		e.Owner = ""
	}
	if !owned {
		return manifest
	}
	return state.PutManifest(m).Value
}
