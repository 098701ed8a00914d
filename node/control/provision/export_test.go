package provision

import (
	"time"

	"github.com/iapmesh/iapmesh/node/state"
)

// SignOuts exposes the per-node limit on ended sessions, so that tests do not need a mesh that stores each
// of them.
type SignOuts struct{ signOuts }

// End counts one ended session. proved says whether the node presented the session's token.
func (s *SignOuts) End(v *state.View, node string, proved bool, now time.Time) error {
	reason := reasonUnproved
	if proved {
		reason = reasonSignedOut
	}
	return s.admit(v, node, reason, now)
}
