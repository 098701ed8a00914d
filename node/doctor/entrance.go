package doctor

import (
	"context"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// tryEntrance connects to the tunnel endpoint as a joining site would. A site checks its own configured
// endpoint. A control node checks the endpoint in Settings, so that a mistake is found before any site
// exists.
func (n *Node) tryEntrance(run context.Context, v *state.View, out *results) {
	name, own := "", false
	if n.DialOut != nil {
		name = n.DialOut().GetEntrance()
		own = name != ""
	}
	if s := v.Config.Settings; s != nil && v.Keyring.IsControl(n.Hosts.NodeID) {
		name = s.Entrance
	}

	authority := v.Keyring.ActiveAuthority()
	if name == "" || n.CheckEntrance == nil || authority == nil {
		return
	}

	out.Go(func() {
		const area = health.AreaNodes
		ctx, cancel := context.WithTimeout(run, answerWait)
		defer cancel()
		object := health.About(diag.CheckEntrance, "entrance "+name)
		switch answered, err := n.CheckEntrance(ctx, name, keyring.Pin(authority.Certificate)); {
		case err == nil:
			out.add(area.OK(object, "a control node is reachable through it"))
		case answered || own:
			out.add(area.Finding(object, err.Error(), "point the name at the proxies' HTTPS listener "+
				"(listen.proxy) with TCP passthrough"))
		default: // many networks cannot reach their own public address
			out.add(area.NotChecked(object, err.Error(), "test it from a remote site with iapmesh setup --join"))
		}
	})
}
