package login

import (
	"github.com/iapmesh/iapmesh/node/internal/stalegroups"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// clientNeedsSignIn reports whether an MCP client could refresh its token forever without getting the groups
// that its route uses. refreshable means that the leader can ask the provider.
func (l *Login) clientNeedsSignIn(
	view *state.View, s *session.Session, route *resource.Route, refreshable bool,
) bool {
	return stalegroups.Outdated(view, &s.Identity) && !stalegroups.Supported(view) ||
		!refreshable && stalegroups.AtRoute(view, &s.Identity, route, l.cfg.Now())
}

// predatesGroups reports whether policies have named other groups since the renewal began.
func (n *renewal) predatesGroups(view *state.View) bool {
	return n.who != nil && stalegroups.Outdated(view, n.who) &&
		n.namedGroups != view.Config.Policy.GroupsDigest(n.who.Provider())
}
