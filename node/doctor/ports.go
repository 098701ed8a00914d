package doctor

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/wire/localhost"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// These timeouts add up to well under headStart and nodeWait. portWait allows for a lost packet, which is
	// retransmitted after a second.
	portWait       = 1200 * time.Millisecond
	portLookupWait = 300 * time.Millisecond

	// witnesses is how many other nodes probe each port, so that a node's work does not grow with the mesh.
	witnesses = 3
)

func listenerOf(n *keyring.Node) string { return "HTTPS listener of node " + n.Name }

// userPortOf returns the name under which nodes report the check of n's HTTPS listener. For display, relabel
// replaces it with the result of listenerOf.
func userPortOf(n *keyring.Node) string { return "port for users of node " + n.Name }

// portOwner returns the ID of the node whose port was checked, or "" for any other check.
func portOwner(c *iapmeshv1.Check) string {
	ids := diag.Node.Names(c.Objects)
	if len(ids) != 1 ||
		c.Code != diag.CheckUserPort && c.Code != diag.CheckLocalUserPort && c.Code != diag.CheckGossipPort {
		return ""
	}
	return ids[0]
}

// inRing reports whether other nodes probe the ports of n.
func inRing(n *keyring.Node) bool {
	return n.State == keyring.NodeActive && !n.Silent && !n.Private && !n.Addresses.DialOut
}

// tryPorts probes this node's own HTTPS listener, and the ports of the nodes that follow it in a ring.
func (n *Node) tryPorts(ctx context.Context, v *state.View, self *keyring.Node) []*iapmeshv1.Check {
	if n.Dial == nil || self.Private || self.Addresses.DialOut {
		return nil // the network of a private or dial-out proxy allows only essential egress
	}

	all, out := v.Keyring.NodesByRegion(), &results{}
	at := slices.Index(all, self)
	ring := slices.Concat(all[at+1:], all[:at])
	next := func(is func(*keyring.Node) bool) []*keyring.Node {
		found := slices.DeleteFunc(slices.Clone(ring), func(o *keyring.Node) bool {
			return !inRing(o) || !is(o)
		})
		return found[:min(len(found), witnesses)]
	}

	for _, o := range append(next(func(*keyring.Node) bool { return true }), self) {
		if o.HasRole(keyring.RoleProxy) && o.Addresses.Proxy != "" {
			out.Go(func() { out.add(n.tryUserPort(ctx, v, self, o)) })
		}
	}

	gossips := func(o *keyring.Node) bool { return health.Gossips(self, o) && o.Addresses.Gossip != "" }
	near := next(func(o *keyring.Node) bool { return gossips(o) && o.Region == self.Region })
	far := next(func(o *keyring.Node) bool { return gossips(o) && o.Region != self.Region })
	for _, o := range slices.Concat(near, far) {
		out.Go(func() { out.add(n.tryGossipPort(ctx, o)) })
	}
	return out.all()
}

// attempt is the result of connecting to a port.
type attempt struct {
	to     netip.Addr // zero if the name did not resolve
	inside bool       // the connection did not leave this machine
	err    error
}

func (n *Node) connect(ctx context.Context, address string) attempt {
	ctx, cancel := context.WithTimeout(ctx, portWait)
	defer cancel()
	conn, err := n.Dial(ctx, "tcp", address)
	if err == nil {
		defer conn.Close()
		return attempt{to: ipOf(conn.RemoteAddr()), inside: staysInside(conn)}
	}
	if op, ok := errors.AsType[*net.OpError](err); ok {
		return attempt{to: ipOf(op.Addr), err: op.Err}
	}
	return attempt{err: err}
}

func ipOf(a net.Addr) netip.Addr {
	tcp, _ := a.(*net.TCPAddr)
	return tcp.AddrPort().Addr().Unmap()
}

// staysInside reports whether a connection stayed on this machine, and so bypassed the firewall that other
// machines go through. Loopback connections are excluded, because no other machine uses a loopback address.
func staysInside(c net.Conn) bool {
	to := ipOf(c.RemoteAddr())
	return to == ipOf(c.LocalAddr()) && !to.IsLoopback()
}

func hostOf(address string) string {
	host, _, _ := net.SplitHostPort(address)
	return host
}

func isLoopback(host string) bool { return localhost.Is(host) || localhost.IsName(host) }

func (n *Node) tryUserPort(ctx context.Context, v *state.View, self, o *keyring.Node) *iapmeshv1.Check {
	const area, fromOutside = health.AreaNodes, "open an application in a browser on another machine"
	object, address := health.About(diag.CheckUserPort, userPortOf(o), diag.Node.Ref(o.ID)), o.Addresses.Proxy
	host := hostOf(address)
	if o != self && isLoopback(host) && !isLoopback(hostOf(o.Addresses.Mesh)) {
		return area.NotChecked(object, "only its own machine can connect to "+address, fromOutside)
	}

	a := n.connect(ctx, address)
	switch {
	case a.err == nil && a.inside:
		return area.NotChecked(health.About(diag.CheckLocalUserPort, userPortOf(o), diag.Node.Ref(o.ID)),
			address+" accepts connections from its own machine, but it could not be checked from another machine",
			fromOutside)
	case a.err == nil:
		return area.OK(object, "%s accepts connections", address)
	}

	cause := "there is no connection to " + address + ": " + a.err.Error()
	// Blame the node only if host is an IP address or the node's own mesh host. Any other name may resolve to a
	// router that accepts connections only from outside.
	ofMachine := net.ParseIP(host) != nil || host == hostOf(o.Addresses.Mesh)
	if !a.to.IsValid() || !ofMachine || n.sendsUsersElsewhere(ctx, v, a.to) {
		return area.NotChecked(object, cause+". Users may connect through a load balancer or NAT", fromOutside)
	}
	return area.Finding(object, cause, "open this port in the firewall, including for other nodes, or correct "+
		"advertise.proxy in its node.yaml")
}

// sendsUsersElsewhere reports whether DNS may direct users to a load balancer instead of ip.
func (n *Node) sendsUsersElsewhere(ctx context.Context, v *state.View, ip netip.Addr) bool {
	if v.Config.Settings == nil || isLoopback(v.Config.Settings.SignInHost) {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, portLookupWait)
	defer cancel()
	addresses, err := n.resolve(ctx, v.Config.Settings.SignInHost)
	if dns, ok := errors.AsType[*net.DNSError](err); ok && dns.IsNotFound {
		return behindProxy(v)
	}
	return !slices.Contains(addresses, ip.String())
}

func (n *Node) tryGossipPort(ctx context.Context, o *keyring.Node) *iapmeshv1.Check {
	object := health.About(diag.CheckGossipPort, "gossip port of node "+o.Name, diag.Node.Ref(o.ID))
	address := o.Addresses.Gossip
	if a := n.connect(ctx, address); a.err != nil {
		return health.AreaNodes.Finding(object, "there is no connection to "+address+": "+a.err.Error(),
			"open this port for TCP and UDP, or correct advertise.gossip in its node.yaml")
	}
	return health.AreaNodes.OK(object, "%s accepts TCP connections", address)
}

// combinePorts combines what the nodes report about each other's ports. It drops the checks of nodes that
// have not responded, because another check already reports those nodes.
func combinePorts(v *state.View, checks []*iapmeshv1.Check, answered map[string]bool) []*iapmeshv1.Check {
	local, remote, open := map[string]bool{}, map[string]bool{}, map[string]bool{}
	for _, c := range checks {
		switch id := portOwner(c); c.Code {
		case diag.CheckLocalUserPort:
			local[id] = true
		case diag.CheckUserPort:
			remote[id], open[id] = true, open[id] || c.Result == iapmeshv1.CheckResult_CHECK_RESULT_OK
		}
	}

	for _, n := range v.Keyring.TrustedNodes() {
		if n.HasRole(keyring.RoleProxy) && n.Addresses.Proxy != "" && !n.Private && !local[n.ID] && !remote[n.ID] {
			port := health.About(diag.CheckUserPort, userPortOf(n), diag.Node.Ref(n.ID))
			checks = append(checks, health.AreaNodes.NotChecked(port, "no node has checked it",
				"try again"))
		}
	}
	for _, c := range checks {
		if c.Code == diag.CheckUserPort && open[portOwner(c)] &&
			c.Result == iapmeshv1.CheckResult_CHECK_RESULT_FINDING {
			c.Result = iapmeshv1.CheckResult_CHECK_RESULT_NOT_CHECKED
			c.Cause = health.Clip(c.Cause + ". Other nodes can connect, so users may be able to as well")
		}
	}

	// A node's check of its own port is redundant once another machine has probed that port.
	return slices.DeleteFunc(checks, func(c *iapmeshv1.Check) bool {
		id := portOwner(c)
		return id != "" && !answered[id] || c.Code == diag.CheckLocalUserPort && remote[id]
	})
}
