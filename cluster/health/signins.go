package health

import (
	"slices"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// SignInsThatEnd returns a message that explains which users must sign in again after nodes are revoked or
// quarantined. It returns "" if none of the nodes is a proxy. Package node/signin/signins implements the
// behavior.
func SignInsThatEnd(changes ...*iapmeshv1.NodeChange) (text string) {
	const skew = " This includes sign-ins up to a minute after the change."
	where := "this proxy"
	if len(changes) > 1 {
		where = "one of these nodes"
	}
	for _, c := range changes {
		switch {
		case !slices.Contains(c.GetNode().GetRoles(), iapmeshv1.Role_ROLE_PROXY):
		case c.Node.Private:
			text = "Users must sign in again only on the hosts that the private proxy serves, no later than when " +
				"their token expires." + skew
		default:
			return "All users must sign in again: immediately if they signed in at " + where +
				", otherwise when their token expires." + skew
		}
	}
	return text
}
