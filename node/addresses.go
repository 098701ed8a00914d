package node

import (
	"errors"
	"net"
	"slices"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// Addresses are those by which others reach the node: what advertise says, else what it listens on.
func (c *Config) Addresses() (keyring.Addresses, error) {
	out := keyring.Addresses{DialOut: c.DialOut}
	var errs []error
	for _, a := range []struct {
		field, advertise, listen string
		into                     *string
	}{
		{"mesh", c.Advertise.Mesh, c.Listen.Mesh, &out.Mesh},
		{"gossip", c.Advertise.Gossip, c.Listen.Gossip, &out.Gossip},
		{"proxy", c.Advertise.Proxy, c.Listen.Proxy, &out.Proxy},
	} {
		*a.into = a.advertise
		if a.advertise != "" || a.listen == "" {
			continue
		}
		host, _, err := net.SplitHostPort(a.listen)
		if err != nil {
			return out, fault.New(fault.Invalid, "listen.%s: %w", a.field, err)
		}
		if ip := net.ParseIP(host); host == "" || (ip != nil && ip.IsUnspecified()) {
			errs = append(errs, fault.New(fault.Invalid,
				"advertise.%s: is required, because listen.%s %s is not an address that other nodes can reach", a.field,
				a.field, a.listen))
			continue
		}
		*a.into = a.listen
	}
	return out, errors.Join(errs...)
}

// heardAddresses are those that a node reports. Only control nodes get reports.
func (a *assembly) heardAddresses(id string) keyring.Addresses {
	if a.control == nil {
		return keyring.Addresses{}
	}
	return a.control.Provision.HeardAddresses(id)
}

// whereabouts are the addresses at which a node may be by now, beside the one that a caller has: the dialer
// tries them where the node does not answer there. None of them is trusted: whoever answers has to prove that
// it is the node.
func (a *assembly) whereabouts(id string) []string {
	if id == a.id.NodeID {
		return []string{a.addresses.Mesh}
	}
	var n *keyring.Node
	if view := (viewTrust{&a.source}).Snapshot(); view != nil {
		n = view.Nodes[id]
	}
	out := []string{a.heardAddresses(id).Mesh}
	if n != nil {
		out = append(out, n.Addresses.Mesh)
	}
	if mesh := a.gossip.Load(); mesh != nil {
		for _, m := range mesh.Members() {
			if m.NodeID == id {
				out = append(out, m.MeshAddr)
			}
		}
	}
	if n == nil || n.HasRole(keyring.RoleControl) {
		out = append(out, a.config.Join.Addresses...)
	}
	return slices.DeleteFunc(out, func(addr string) bool { return addr == "" })
}
