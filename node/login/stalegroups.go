package login

import (
	"github.com/iapmesh/iapmesh/node/internal/stalegroups"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// needsGroups reports whether the user's groups must be read again before a session is passed on to a host.
// The sign-in host stands for all hosts, because the portal, the CLI and MCP clients sign in there.
func (l *Login) needsGroups(view *state.View, s *session.Session, host string) bool {
	switch who := &s.Identity; {
	case !stalegroups.Outdated(view, who):
		return false
	case !stalegroups.Supported(view): // an older proxy would send the browser back
		return true
	case host == view.Config.Settings.SignInHost:
		return stalegroups.Anywhere(view, who)
	default:
		return stalegroups.AtHost(view, who, host, l.cfg.Now())
	}
}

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
