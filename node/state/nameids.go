package state

import (
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Release 0.2 requested the NameID format "unspecified" from every SAML provider. Later releases request no
// format, and the provider may then send a different ID, so an upgraded mesh keeps the behavior of its
// previous release. The meta/name-id-defaults record stores which behavior applies. Until that record is
// written, the previous release is inferred from the recorded features, because only a leader of 0.3 or later
// records them. See docs/decisions/0067-a-block-follows-the-person.md.
//
// The upgrade does not simply set name_id_format, because that would enable a feature, and the next apply
// would undo it.

// PutNameIDDefaults returns the store entry for the default NameID formats requested from SAML providers.
func PutNameIDDefaults(d *iapmeshv1.NameIDDefaults) store.Entry { return put(PathNameIDDefaults, d) }

func (b *builder) readNameIDDefaults(e store.Entry) error {
	b.nameIDs = nil
	if e.Deleted {
		return nil
	}
	b.nameIDs = &iapmeshv1.NameIDDefaults{}
	return decode(e, b.nameIDs)
}

// HasNameIDDefaults reports whether the state contains the meta/name-id-defaults record.
func (v *View) HasNameIDDefaults() bool { return v.nameIDs != nil }

// NameIDDefaults returns a copy of the meta/name-id-defaults record. If there is none, it returns the record
// that the leader should write.
func (v *View) NameIDDefaults(now time.Time) *iapmeshv1.NameIDDefaults {
	switch {
	case v.nameIDs != nil:
		return proto.CloneOf(v.nameIDs)
	// createdWithFormat is unreliable after an engine migration or a restore into a new mesh, because both
	// rewrite all records.
	case v.createdWithFormat && v.Keyring.Mesh.EngineEpoch == 0 && v.Keyring.Restoration == nil:
		return &iapmeshv1.NameIDDefaults{}
	case v.hasFeatures():
		return &iapmeshv1.NameIDDefaults{UnknownBefore: Stamp(now)}
	}
	return &iapmeshv1.NameIDDefaults{Upgrading: true}
}

func (v *View) hasFeatures() bool {
	for _, n := range v.Keyring.Nodes {
		if len(n.Features) > 0 {
			return true
		}
	}
	return v.format != nil
}

// AsksUnspecified reports whether the mesh requests the NameID format "unspecified", as release 0.2 did, from
// a SAML provider that has no saml.name_id_format.
func (v *View) AsksUnspecified(provider string) bool {
	if v.nameIDs == nil {
		return !v.hasFeatures()
	}
	return v.nameIDs.Upgrading || slices.Contains(v.nameIDs.Unspecified, provider)
}

// WithNameIDFormat returns a SAML provider's settings with NameIDFormat set to the format that this mesh
// requests from it.
func (v *View) WithNameIDFormat(provider string, s resource.SAML) resource.SAML {
	if s.NameIDFormat == "" && v.AsksUnspecified(provider) {
		s.NameIDFormat = "unspecified"
	}
	return s
}
