package txn

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/node/state"
)

// keepNameIDDefaults adds the meta/name-id-defaults record, if it is missing, to a commit that writes a
// node's record. Until then, the defaults are inferred from the nodes' features, so writing a node could make
// a mesh that was created with release 0.2 look as if it was created with release 0.3.
func (t *Tx) keepNameIDDefaults() error {
	if t.View.HasNameIDDefaults() {
		return nil
	}
	for key := range t.puts {
		if strings.HasPrefix(key, state.PrefixNode) {
			have, err := t.Get(state.PathNameIDDefaults)
			if err == nil && have == nil {
				t.Put(state.PutNameIDDefaults(t.View.NameIDDefaults(t.Now)))
			}
			return err
		}
	}
	return nil
}

// RestoreNameIDDefaults updates the NameID defaults in the commit that restores a snapshot's configuration. A
// SAML provider that was deleted after the snapshot gets the NameID format that it had in the snapshot. Other
// providers keep their current user IDs.
func (t *Tx) RestoreNameIDDefaults(snapshot *state.View) error {
	if _, err := t.Get(state.PathNameIDDefaults); err != nil { // read the record to guard it
		return err
	}
	defaults := t.View.NameIDDefaults(t.Now)
	for name, p := range snapshot.Config.Providers {
		if p.UsesSAML() && t.View.Config.Providers[name] == nil && snapshot.AsksUnspecified(name) &&
			!t.View.AsksUnspecified(name) {
			defaults.Unspecified = append(defaults.Unspecified, name)
			slices.Sort(defaults.Unspecified)
			t.Put(state.PutNameIDDefaults(defaults))
		}
	}
	return nil
}
