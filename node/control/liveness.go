package control

import (
	"context"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/leader/livenesslog"
	"github.com/iapmesh/iapmesh/node/state"
)

// logLiveness logs the nodes that have stopped, were lost or have returned since the last tick.
func (r *rounds) logLiveness(ctx context.Context, v *state.View) {
	var nodes []livenesslog.Node
	for _, n := range v.Keyring.TrustedNodes() {
		if n.ID != r.NodeID && n.State != keyring.NodeEnrolled {
			nodes = append(nodes, livenesslog.Node{Node: n, Live: r.Reports.Live(n.ID),
				ShutDown: r.AuditLogEnd(n).Closed, Leaving: v.Keyring.LeaveAfter(n) != 0})
		}
	}
	r.liveness.Observe(ctx, r.Now(), nodes)
}
