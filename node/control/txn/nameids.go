package txn

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/node/state"
)

// keepNameIDDefaults adds meta/name-id-defaults to the first commit that writes a node. The features of that
// node would otherwise make a mesh of 0.2 look like one of 0.3.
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

// RestoreNameIDDefaults is for the commit that puts the configuration of a snapshot in force. A SAML provider
// that was deleted since is asked as it was then. The others keep the ids that they have now.
func (t *Tx) RestoreNameIDDefaults(snapshot *state.View) error {
	if _, err := t.Get(state.PathNameIDDefaults); err != nil { // guards it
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
