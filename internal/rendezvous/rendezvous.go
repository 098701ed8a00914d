// Package rendezvous spreads nodes evenly over the servers that they can choose from, by rendezvous hashing.
// When a server goes, its nodes spread over all others, and no other node moves.
package rendezvous

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"slices"
)

// Node is one that chooses, or one that can be chosen.
type Node struct{ ID, Region string }

// Sort puts servers into the order in which self prefers them: those of its region first.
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
