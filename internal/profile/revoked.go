package profile

import (
	"cmp"
	"slices"
	"strings"

	"google.golang.org/grpc/metadata"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/revision"
)

// maxRevoked bounds how many of them are remembered.
const maxRevoked = 64

// learn remembers what an answer says of control nodes, unless a newer answer is known.
func (c *Client) learn(from string, trailer metadata.MD) {
	values := trailer.Get(peer.RevokedTrailer)
	if len(values) != 1 {
		return
	}
	fields := strings.Fields(values[0])
	if len(fields) == 0 || len(fields) > 1+maxRevoked {
		return
	}
	at, err := revision.Parse(fields[0])
	if err != nil {
		return
	}
	next := &Revoked{Revision: fields[0], Nodes: fields[1:]}
	slices.Sort(next.Nodes)
	c.mu.Lock()
	known := cmp.Or(c.revoked, &Revoked{})
	before, _ := revision.Parse(known.Revision) // zero if there is none
	changed, moved := false, false
	addresses := c.addressesIn(from, trailer)
	if !at.Before(before) {
		changed = at.Epoch != before.Epoch || !slices.Equal(known.Nodes, next.Nodes)
		if !slices.Equal(known.Nodes, next.Nodes) {
			c.retire() // a connection trusts whom the client trusted when it was made
		}
		c.revoked = next
		if addresses != nil && !slices.Equal(addresses, c.learned) {
			moved, c.learned = c.learned != nil || !c.profile.knows(addresses), addresses
		}
	}
	c.mu.Unlock()
	if changed && c.Revoked != nil {
		c.Revoked(next)
	}
	if moved && c.ControlNodes != nil {
		c.ControlNodes(addresses)
	}
}

// Epoch is that of the mesh as a control node last said, to this command or to one before it. 1 where none
// has.
func (c *Client) Epoch() uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.revoked != nil {
		if at, err := revision.Parse(c.revoked.Revision); err == nil && at.Epoch > 0 {
			return at.Epoch
		}
	}
	return 1
}

// Last is what a control node last said of revoked control nodes: to be kept in the profile.
func (c *Client) Last() *Revoked {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.revoked
}

// KeepRevoked saves in the profile that ref names which control nodes the mesh no longer trusts.
// A read-only file changes only if these nodes do.
func (p *Profile) KeepRevoked(ref string, r *Revoked) error {
	return p.update(ref, func(stored *Profile, readOnly bool) {
		if !readOnly || !slices.Equal(stored.Revoked.nodes(), r.nodes()) {
			stored.Revoked = r
		}
	})
}

func (r *Revoked) nodes() []string {
	if r == nil {
		return nil
	}
	return r.Nodes
}

// Epoch is the latest one in which this profile has seen its mesh; 0 if it has not.
func (p *Profile) Epoch() uint64 {
	if p.Revoked == nil {
		return 0
	}
	at, _ := revision.Parse(p.Revoked.Revision) // zero if it is damaged
	return at.Epoch
}

// ForgetRevoked forgets which control nodes were revoked, for a mesh that begins again and may trust one of
// them. The epoch stays known, in case that it must begin once more.
func (p *Profile) ForgetRevoked() {
	if p.Revoked != nil {
		p.Revoked = &Revoked{Revision: p.Revoked.Revision}
	}
}
