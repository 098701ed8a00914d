package doctor

import (
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// checkLinks returns a check for each node to which a dial-out proxy keeps connections.
func checkLinks(v *state.View, r *iapmeshv1.DialOutReport) (out []*iapmeshv1.Check) {
	for _, l := range r.GetLinks() {
		to := v.Keyring.Nodes[l.NodeId]
		if to == nil {
			continue
		}

		object := health.About(diag.CheckDialOut, "connection to node "+to.Name, diag.Node.Ref(to.ID))
		switch {
		case l.Error == "":
			out = append(out, health.AreaNodes.OK(object, "it is open"))
		case l.Relayed:
			out = append(out, health.AreaNodes.OK(object, "no direct connection is needed, because a relay is "+
				"connected: %s", l.Error))
		case r.Entrance != "":
			out = append(out, health.AreaNodes.Finding(object, "not connected: "+l.Error,
				"start that node, and allow the proxies behind the tunnel endpoint to connect to "+to.Addresses.Mesh))
		default:
			out = append(out, health.AreaNodes.Finding(object, "not connected: "+l.Error,
				"start that node, and allow the dial_out proxy to connect to "+to.Addresses.Mesh))
		}
	}
	return out
}
