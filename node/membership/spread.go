package membership

import (
	"math/rand/v2"
	"time"
)

// A node that nobody answers asks each control node whether it was removed, and whether the mesh was
// restored. Each question takes a TLS handshake. After an election all nodes are in this state, and their
// questions could keep the control nodes from answering any of them.

// askPerNode is the time that the questions of one node get: 5,000 nodes take 30 seconds for a round.
const askPerNode = 6 * time.Millisecond

// spread paces the questions of one node. The zero value is that of a node that gets answers.
type spread struct{ next time.Time }

// due reports whether the node may ask now. In a small mesh it always may. In a large one its first question
// comes at a random time of the round, and then one in each round.
func (s *spread) due(nodes int, now time.Time) bool {
	round := time.Duration(nodes) * askPerNode
	if round <= searchEvery {
		return true
	}
	if s.next.IsZero() {
		s.next = now.Add(rand.N(round)) //nolint:gosec // it only spreads the questions
	}
	if now.Before(s.next) {
		return false
	}
	s.next = now.Add(round)
	return true
}
