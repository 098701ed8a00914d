package migrate

import (
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// WithNameIDDefaults returns a full state with a final meta/name-id-defaults record. It does not modify
// entries, and returns them unchanged if they already have such a record.
//
// Release 0.2 requested the NameID format "unspecified" from every SAML provider. Later releases request no
// format, and the provider may then send a different ID, which a block would miss. An upgraded mesh therefore
// keeps the behavior of the release that it last ran. See docs/decisions/0067-a-block-matches-the-email.md.
//
// Releases 0.2 and 0.3 wrote no record, so the release is inferred from the features in the nodes' records,
// which only a leader of 0.3 or later stores. The conversion must precede any write of a node's record. It
// does not set name_id_format instead, because the next apply would undo that.
//
// For a mesh that may have been upgraded from 0.2 to 0.3, now is the time until which IDs may have changed.
func WithNameIDDefaults(entries []store.Entry, at store.Revision, now time.Time) []store.Entry {
	if !needsNameIDDefaults(entries, false) {
		return entries
	}

	// Ignore the error: a damaged record must not delay the conversion until the nodes have reported.
	v, _ := state.Build(entries, at)
	defaults := v.NameIDDefaults()
	format, hasFormat := find(entries, state.PathFormat)
	mesh, _ := find(entries, state.PathMesh)

	switch {
	// Releases 0.4 to 0.8 set Upgrading while nodes of 0.2 ran, which is no longer possible.
	case defaults.Upgrading, !hasFormat && !hasNodeFeatures(v):
		defaults.Upgrading = false
		defaults.Unspecified = slices.Compact(slices.Sorted(slices.Values(
			append(defaults.Unspecified, samlProviders(entries, v)...))))
	// Release 0.3 created a mesh and its format in one commit. So do an engine migration and a restore into a
	// new mesh, because they rewrite all records.
	case hasFormat && format.Revision == mesh.Revision && v.Keyring.Mesh.EngineEpoch == 0 &&
		v.Keyring.Restoration == nil:
	default:
		defaults.UnknownBefore = state.Stamp(now)
	}

	record := state.PutNameIDDefaults(defaults)
	record.Revision = at
	out := slices.DeleteFunc(slices.Clone(entries), func(e store.Entry) bool { return e.Key == record.Key })
	out = append(out, record)
	slices.SortFunc(out, func(a, b store.Entry) int { return strings.Compare(a.Key, b.Key) })
	return out
}

// needsNameIDDefaults reports whether entries leave a mesh without a final meta/name-id-defaults record.
// hadRecord says whether the entries are a change to a state that already has the record.
func needsNameIDDefaults(entries []store.Entry, hadRecord bool) bool {
	if record, found := find(entries, state.PathNameIDDefaults); found {
		var defaults iapmeshv1.NameIDDefaults
		return decode(record, &defaults) == nil && defaults.Upgrading
	}
	_, hasMesh := find(entries, state.PathMesh)
	return hasMesh && !hadRecord
}

func hasNodeFeatures(v *state.View) bool {
	for _, n := range v.Keyring.Nodes {
		if len(n.Features) > 0 {
			return true
		}
	}
	return false
}

// samlProviders returns the names of the identity providers that use SAML. If the configuration cannot be
// read, it returns the names of all providers, because the default does not affect other protocols.
func samlProviders(entries []store.Entry, v *state.View) (names []string) {
	var manifest iapmeshv1.Manifest
	if e, found := find(entries, state.PathManifest); !found || decode(e, &manifest) != nil {
		return nil
	}

	for _, e := range manifest.Entries {
		if e.Kind != "IdentityProvider" {
			continue
		}
		if v.Config == nil || v.Config.Providers[e.Name] == nil || v.Config.Providers[e.Name].UsesSAML() {
			names = append(names, e.Name)
		}
	}
	return names
}

func find(entries []store.Entry, key string) (store.Entry, bool) {
	i := slices.IndexFunc(entries, func(e store.Entry) bool { return e.Key == key && !e.Deleted })
	if i < 0 {
		return store.Entry{}, false
	}
	return entries[i], true
}
