package gate

import (
	"errors"
	"fmt"
	"time"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/stalegroups"
	"github.com/iapmesh/iapmesh/node/state"
)

const staleGroupsReason = "the policies use a group that was not looked up for this session"

// ErrStaleGroups denies a request that may be allowed once the user's groups have been read again. The
// protocol should treat it like an expired session.
var ErrStaleGroups = fmt.Errorf("%w: %s", session.ErrExpired, staleGroupsReason)

// needsGroups reports whether refreshing the user's groups could lift a denial.
func (v *verdict) needsGroups(
	host string, who *session.Session, view *state.View, route *resource.Route, now time.Time,
) bool {
	switch {
	case who == nil || v.barred || v.Refused:
		return false
	case v.OtherRoute:
		return stalegroups.AtHost(view, &who.Identity, host, now)
	}
	return errors.Is(v.err, ErrDenied) && stalegroups.AtRoute(view, &who.Identity, route, now)
}
