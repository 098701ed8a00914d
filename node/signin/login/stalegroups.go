package login

import (
	"github.com/iapmesh/iapmesh/node/signin/stalegroups"
	"github.com/iapmesh/iapmesh/node/state"
)

// predatesGroups reports whether the set of groups that policies name has changed since the renewal began.
func (n *renewal) predatesGroups(view *state.View) bool {
	return n.who != nil && stalegroups.Outdated(view, n.who) &&
		n.namedGroups != view.Config.Policy.GroupsDigest(n.who.Provider())
}
