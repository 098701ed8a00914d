package doctor

import (
	"cmp"
	"context"
	"errors"
	"net"
	"slices"
	"strconv"
	"syscall"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// usesHSTS reports whether the mesh tells browsers never to use plain HTTP.
func usesHSTS(v *state.View) bool { return v.Config.Settings != nil && v.Config.Settings.HSTS > 0 }

// checkPlainHTTP probes port 80 of an address where the mesh responds on port 443. A closed port is never a
// finding, because many meshes deliberately serve only HTTPS, and doctor must pass for them.
func (w *prober) checkPlainHTTP(ctx context.Context, ip string) *iapmeshv1.Check {
	const remedy = "to redirect them to HTTPS, set listen.http: 0.0.0.0:80 in the proxies' node.yaml, and " +
		"open port 80 in the firewall or load balancer. To serve only HTTPS, set hsts in Settings"
	address := net.JoinHostPort(ip, "80")
	object := health.About(diag.CheckPlainHTTP, "plain HTTP at "+address)

	switch err := w.node.connect(ctx, address).err; {
	case err == nil:
		return health.AreaDNS.OK(object, "it accepts connections")
	case errors.Is(err, syscall.ECONNREFUSED):
		return health.AreaDNS.NotChecked(object, "nothing listens on port 80, so users who open an http:// link "+
			"get a connection error. That may be intended", remedy)
	}
	return health.AreaDNS.NotChecked(object, "port 80 does not respond to the node, so http:// links may "+
		"time out for users", remedy)
}

// checkConsole checks that some control node serves the console, if Settings has hosts for it. It runs after
// all nodes have responded.
func (r *round) checkConsole() []*iapmeshv1.Check {
	s := r.view.Config.Settings
	if s == nil || len(s.Console.Hosts) == 0 {
		return nil
	}

	const area = health.AreaNodes
	object := health.About(diag.CheckConsole, "the console", diag.Host.Refs(s.Console.Hosts...)...)
	var unknown []string
	for _, n := range r.view.Keyring.NodesByRegion() {
		if !n.Trusted() || !n.HasRole(keyring.RoleControl) {
			continue
		}
		serves, known := r.consoles[n.ID]
		if serves {
			return []*iapmeshv1.Check{area.OK(object, "node %s has listen.console", n.Name)}
		}
		if !known {
			unknown = append(unknown, n.Name)
		}
	}

	if len(unknown) > 0 {
		return []*iapmeshv1.Check{area.NotChecked(object, "no control node reports listen.console, but the "+
			"setting is unknown for "+health.Some(unknown), "open the console in a browser")}
	}
	return []*iapmeshv1.Check{area.Finding(object, "Settings has console.hosts ("+health.Some(s.Console.Hosts)+
		"), but no control node has listen.console, so nothing serves it",
		"set listen.console in a control node's node.yaml, and restart that node")}
}

const (
	defaultConsolePort = 8443
	consolePortWait    = time.Second // short, because firewalls often admit only administrators
)

// checkConsolePort reports the addresses of a console host that refuse connections. That is never a finding,
// because a firewall may refuse nodes on purpose.
func (n *Node) checkConsolePort(
	ctx context.Context, v *state.View, host string, addresses []string,
) []*iapmeshv1.Check {
	s := v.Config.Settings
	if s == nil || n.Dial == nil || !slices.Contains(s.Console.Hosts, host) {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, consolePortWait)
	defer cancel()

	var refusing []string
	for _, ip := range slices.Sorted(slices.Values(addresses)) {
		address := net.JoinHostPort(ip, strconv.Itoa(cmp.Or(s.Console.Port, defaultConsolePort)))
		if errors.Is(n.connect(ctx, address).err, syscall.ECONNREFUSED) {
			refusing = append(refusing, address)
		}
	}
	if len(refusing) == 0 {
		return nil
	}

	object := health.About(diag.CheckConsole, "the console at "+host, diag.Host.Ref(host))
	return []*iapmeshv1.Check{health.AreaDNS.NotChecked(object,
		"connections to "+health.Some(refusing)+" are refused. That may be a firewall",
		"point the name only at control nodes that have listen.console. If they use another port, set "+
			"console.port in Settings")}
}
