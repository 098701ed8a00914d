// Package rendezvous distributes nodes evenly across servers using rendezvous hashing. When a server is
// removed, its nodes spread across the remaining servers, and no other node moves.
package rendezvous

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"slices"
)

// Node identifies either a client that chooses a server, or a server.
type Node struct{ ID, Region string }

// Sort sorts servers in self's order of preference, with servers in its own region first.
func Sort[T any](servers []T, self Node, nodeOf func(T) Node) {
	slices.SortFunc(servers, func(a, b T) int {
		x, y := nodeOf(a), nodeOf(b)
		return cmp.Or(cmp.Compare(self.distance(x), self.distance(y)), cmp.Compare(self.rank(x), self.rank(y)))
	})
}

func (n Node) distance(server Node) int {
	if server.Region == n.Region {
		return 0
	}
	return 1
}

func (n Node) rank(server Node) uint64 {
	sum := sha256.Sum256([]byte(n.ID + " " + server.ID))
	return binary.BigEndian.Uint64(sum[:])
}
