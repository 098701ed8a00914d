package profile

import (
	"net"
	"slices"

	"google.golang.org/grpc/metadata"

	"github.com/iapmesh/iapmesh/cluster/peer"
)

// What a profile learns at most.
const (
	maxLearned = 64
	maxAddress = 261 // a host name, a colon and a port
)

// addressesIn returns the control nodes that a trailer names, sorted; nil if it names none, or anything else.
// A learned address that has answered stays among them: right after control nodes have moved, the leader
// still names their old addresses. c.mu is held.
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

// controlNodesWith is ControlNodes once the mesh has named these addresses. An address that the mesh never
// named stays in its place: it may be the only way in, such as a load balancer or a forwarded port.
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

// knows reports whether the profile has nothing to learn from these addresses.
func (p *Profile) knows(named []string) bool {
	return slices.Equal(p.Learned, named) && slices.Equal(p.ControlNodes, p.controlNodesWith(named))
}

// KeepControlNodes saves in the profile that ref names where the control nodes are now. A read-only file
// stays as it is.
func (p *Profile) KeepControlNodes(ref string, addresses []string) error {
	return p.update(ref, func(stored *Profile, readOnly bool) {
		if !readOnly {
			stored.ControlNodes, stored.Learned = stored.controlNodesWith(addresses), addresses
		}
	})
}

// FormerControlNodes returns the addresses in a profile that the mesh once named, but that are not among the
// addresses it names now.
func FormerControlNodes(p *Profile, named []string) []string {
	return slices.DeleteFunc(slices.Clone(p.ControlNodes), func(address string) bool {
		return !slices.Contains(p.Learned, address) || slices.Contains(named, address)
	})
}

// LearnControlNodes replaces the addresses that the mesh once named with those it names now. Addresses that
// a user has added stay.
func LearnControlNodes(p *Profile, named []string) {
	p.ControlNodes, p.Learned = p.controlNodesWith(named), slices.Sorted(slices.Values(named))
}
