package profile

import (
	"cmp"
	"slices"
	"strings"

	"google.golang.org/grpc/metadata"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/revision"
)

// maxRevoked limits the number of revoked control nodes that a client remembers.
const maxRevoked = 64

// learn updates the client's revoked control nodes and control node addresses from a response trailer, unless
// it has already seen a newer revision.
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
			c.retire() // existing connections still use the old revocation list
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

// Epoch returns the mesh's epoch as last reported by a control node, either to this client or to an earlier
// command. It returns 1 if the epoch is unknown.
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

// Last returns the most recent list of revoked control nodes, for saving in the profile.
func (c *Client) Last() *Revoked {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.revoked
}

// KeepRevoked saves the list of revoked control nodes to the profile file identified by ref. It modifies a
// read-only file only if the set of nodes has changed.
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

// Epoch returns the latest epoch of the mesh that this profile has seen, or 0 if it has seen none.
func (p *Profile) Epoch() uint64 {
	if p.Revoked == nil {
		return 0
	}
	at, _ := revision.Parse(p.Revoked.Revision) // zero if the revision is malformed
	return at.Epoch
}

// ForgetRevoked clears the list of revoked control nodes, for a mesh that is being restored and may trust one
// of them again. It keeps the epoch, in case the restore has to be repeated.
func (p *Profile) ForgetRevoked() {
	if p.Revoked != nil {
		p.Revoked = &Revoked{Revision: p.Revoked.Revision}
	}
}
