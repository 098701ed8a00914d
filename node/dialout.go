package node

import (
	"context"
	"net"
	"slices"
	"sync"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/internal/reverse"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// validateDialOut refuses what a proxy behind NAT cannot do.
func (c *Config) validateDialOut() (errs []error) {
	if !c.DialOut {
		return nil
	}
	if !slices.Equal(c.Roles, []string{"proxy"}) {
		errs = append(errs, fault.New(fault.Invalid, "dial_out: roles must be [proxy], because other nodes "+
			"connect to control nodes and aggregators"))
	}
	for _, a := range [][2]string{
		{"listen.mesh", c.Listen.Mesh}, {"listen.gossip", c.Listen.Gossip}, {"listen.proxy", c.Listen.Proxy},
		{"listen.http", c.Listen.HTTP}, {"advertise.mesh", c.Advertise.Mesh},
		{"advertise.gossip", c.Advertise.Gossip}, {"advertise.proxy", c.Advertise.Proxy},
	} {
		if a[1] != "" {
			errs = append(errs, fault.New(fault.Invalid, "%s: remove it: nobody connects to a node with dial_out",
				a[0]))
		}
	}
	return errs
}

// noListener takes the place of a listener on a node that dials out.
type noListener struct {
	closed chan struct{}
	close  func()
}

func newNoListener() net.Listener {
	closed := make(chan struct{})
	return &noListener{closed, sync.OnceFunc(func() { close(closed) })}
}

func (l *noListener) Accept() (net.Conn, error) { <-l.closed; return nil, net.ErrClosed }
func (l *noListener) Close() error              { l.close(); return nil }
func (l *noListener) Addr() net.Addr            { return &net.TCPAddr{} }

// keepSpares makes a proxy that dials out keep connections to other nodes, and those hold them.
func (a *assembly) keepSpares(context.Context) error {
	if !a.config.DialOut {
		l, err := a.port.Listen(peer.ProtoReverse, peer.DialOut)
		a.base = append(a.base, part{"spare connections", func(ctx context.Context) error {
			return a.spares.Run(ctx, l, func(c net.Conn) string {
				if n := nodeOf(c); n != nil {
					return n.ID
				}
				return ""
			})
		}})
		return err
	}
	var seen *state.View
	var ids []string
	a.connector = &reverse.Connector{Dial: a.dialReverse, Adopt: a.port.Adopt, Logger: a.quiet,
		Silent: func(id string) bool {
			n := a.source.Load().Keyring.Nodes[id]
			return n != nil && (n.Silent || n.State == keyring.NodeExpired)
		},
		Nodes: func() ([]string, <-chan struct{}) {
			changed := a.source.Changed()
			if v := a.source.Load(); v != seen && !sameCallers(v, seen) {
				seen, ids = v, callersOf(v, a.id.NodeID)
			}
			if a.membership.Duplicate() != nil { // it would take requests from the process that serves
				return nil, changed
			}
			return ids, changed
		}}
	a.base = append(a.base, part{"spare connections", a.connector.Run})
	return nil
}

// sameCallers reports whether callersOf is sure to be the same in two views. The older one may be nil.
func sameCallers(v, older *state.View) bool {
	return older != nil && v.Config == older.Config && v.Keyring.SameNodes(older.Keyring)
}

// callersOf lists the nodes that connect to a proxy: control nodes for doctor, and the proxies of other
// regions that serve a route with an upstream in its region.
func callersOf(v *state.View, id string) (ids []string) {
	self := v.Keyring.Nodes[id]
	if self == nil || !self.Trusted() {
		return nil
	}
	var routes []*resource.Route
	for _, r := range v.Config.Routes {
		if v.Selects(self, r) && slices.ContainsFunc(r.Upstreams, func(u resource.Upstream) bool {
			return u.Region == self.Region
		}) {
			routes = append(routes, r)
		}
	}
	for _, n := range v.Keyring.TrustedNodes() {
		if n.HasRole(keyring.RoleControl) || n.Region != self.Region && !n.Addresses.DialOut && !n.Private &&
			slices.ContainsFunc(routes, func(r *resource.Route) bool { return v.Selects(n, r) }) {
			ids = append(ids, n.ID)
		}
	}
	return ids
}

func (a *assembly) dialReverse(ctx context.Context, id string) (net.Conn, error) {
	n := a.source.Load().Keyring.Nodes[id]
	if n == nil {
		return nil, fault.New(fault.Unavailable, "node/%s is no longer in the mesh", id)
	}
	c, err := a.dialer.Dial(ctx, peer.ProtoReverse, id, n.Addresses.Mesh)
	if err != nil {
		return nil, err
	}
	return c, nil
}

// describeDialOut is nil on a node that does not dial out.
func (a *assembly) describeDialOut() *iapmeshv1.DialOutReport {
	if a.connector == nil {
		return nil
	}
	out := &iapmeshv1.DialOutReport{Entrance: a.config.entranceAddress()}
	for _, s := range a.connector.States() {
		link := &iapmeshv1.DialOutLink{NodeId: s.Node, Since: timestamppb.New(s.Since)}
		if n := a.source.Load().Keyring.Nodes[s.Node]; n != nil {
			link.NodeName = n.Name
		}
		if out.Wanted++; s.Err == nil {
			out.Connected++
		} else {
			link.Error = health.Clip(s.Err.Error())
		}
		if len(out.Links) < health.MaxLinks {
			out.Links = append(out.Links, link)
		}
	}
	return out
}

// dialOutTrouble says why requests of other regions cannot reach this node; empty if they can.
func (a *assembly) dialOutTrouble(self *keyring.Node) string {
	switch {
	case self != nil && self.Addresses.DialOut != a.config.DialOut:
		return "the mesh and node.yaml disagree about dial_out, which is set when a node joins: change it back, " +
			"or let the node join again with an empty data_dir. The control nodes need release 0.3"
	case a.connector != nil && a.describeDialOut().Connected == 0:
		return "this node dials out, and has no connection to another node"
	}
	return ""
}
