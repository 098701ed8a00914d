package profile

import (
	"net"
	"slices"

	"google.golang.org/grpc/metadata"

	"github.com/iapmesh/iapmesh/cluster/peer"
)

// Limits on the control node addresses that a profile learns.
const (
	maxLearned = 64
	maxAddress = 261 // a host name, a colon and a port
)

// addressesIn returns the sorted control node addresses in a trailer, or nil if the list is empty or invalid.
// The result also includes learned addresses that have responded, because the leader still reports the old
// addresses for a short time after control nodes move. c.mu must be held.
func (c *Client) addressesIn(from string, trailer metadata.MD) []string {
	if slices.Contains(c.profile.Learned, from) && !slices.Contains(c.working, from) {
		c.working = append(c.working, from)
	}
	addresses := trailer.Get(peer.ControlNodesTrailer)
	if len(addresses) == 0 || len(addresses) > maxLearned {
		return nil
	}
	for _, address := range addresses {
		if host, _, err := net.SplitHostPort(address); err != nil || host == "" || len(address) > maxAddress {
			return nil
		}
	}
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(addresses, c.working))))
}

// controlNodesWith returns p.ControlNodes updated with the addresses that the mesh reports. An address that
// the mesh never reported keeps its position, because it may be the only reachable one, such as a load
// balancer or a forwarded port.
func (p *Profile) controlNodesWith(named []string) []string {
	out := slices.DeleteFunc(slices.Clone(p.ControlNodes), func(address string) bool {
		return slices.Contains(p.Learned, address) && !slices.Contains(named, address)
	})
	for _, address := range named {
		if !slices.Contains(out, address) {
			out = append(out, address)
		}
	}
	return out
}

// knows reports whether the profile is already up to date with these control node addresses.
func (p *Profile) knows(named []string) bool {
	return slices.Equal(p.Learned, named) && slices.Equal(p.ControlNodes, p.controlNodesWith(named))
}

// KeepControlNodes saves the current control node addresses to the profile file identified by ref. It leaves
// a read-only file unchanged.
func (p *Profile) KeepControlNodes(ref string, addresses []string) error {
	return p.update(ref, func(stored *Profile, readOnly bool) {
		if !readOnly {
			stored.ControlNodes, stored.Learned = stored.controlNodesWith(addresses), addresses
		}
	})
}

// FormerControlNodes returns the addresses in a profile that were learned from the mesh, but that the mesh no
// longer reports.
func FormerControlNodes(p *Profile, named []string) []string {
	return slices.DeleteFunc(slices.Clone(p.ControlNodes), func(address string) bool {
		return !slices.Contains(p.Learned, address) || slices.Contains(named, address)
	})
}

// LearnControlNodes replaces the addresses previously learned from the mesh with the current addresses. It
// keeps addresses that a user added.
func LearnControlNodes(p *Profile, named []string) {
	p.ControlNodes, p.Learned = p.controlNodesWith(named), slices.Sorted(slices.Values(named))
}
