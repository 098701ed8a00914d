package txn

import (
	"github.com/iapmesh/iapmesh/node/internal/signin/offline"
	"github.com/iapmesh/iapmesh/node/state"
)

// closeCutoffGap marks the sign-in cutoffs as incomplete if the commit upgrades or removes a control node
// whose release does not write cutoffs. That node may have been the leader and ended sign-ins without
// recording a cutoff. After this commit, the node's record no longer reveals that risk, so the mark must stop
// proxies from renewing earlier tokens while there is no leader.
func (t *Tx) closeCutoffGap() error {
	for _, was := range t.View.Keyring.ControlNodes() {
		_, written := t.puts[state.NodePath(was.ID)]
		if !written || !offline.MayLeadUntracked(was) {
			continue
		}

		next, err := t.Node(was.ID)
		if err != nil {
			return err
		}
		if !offline.MayLeadUntracked(next) {
			t.Put(state.PutSignInCutoffs(offline.IncompleteUntil(t.View.Revision)))
		}
	}
	return nil
}
