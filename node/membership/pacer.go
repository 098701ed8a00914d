package membership

import (
	"math/rand/v2"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
)

// A node that gets no responses asks each control node whether it was removed, and whether the mesh was
// restored. Each query costs a TLS handshake. After an election all nodes are in this state, and their
// queries could overload the control nodes so that none gets a response.

// askPerNode is the time that each node adds to a round of status queries. A round for 5,000 nodes takes 30
// seconds.
const askPerNode = 6 * time.Millisecond

// queryPacer paces one node's status queries. The zero value is the state of a connected node.
type queryPacer struct {
	next time.Time

	served   revision.Revision // the revision at the last call to observe
	advanced time.Time         // when observe last saw a new revision
}

// observe records the revision that the node is currently serving.
func (s *queryPacer) observe(served revision.Revision, now time.Time) {
	if !s.served.IsZero() && s.served.Before(served) {
		s.next, s.advanced = time.Time{}, now
	}
	s.served = served
}

// mayAsk reports whether it is this node's turn to ask the control nodes.
func (m *Membership) mayAsk(pacer *queryPacer) bool {
	now := time.Now()
	pacer.observe(m.Source.Revision(), now)
	return pacer.due(m.meshSize(), now)
}

// due reports whether the node may send a query now. In a small mesh, it always may. In a large mesh, its
// first query is at a random point in the round, followed by one query per round.
//
// A node in a large mesh sends no queries while it is still receiving commits. Its mesh has a leader and
// trusts the node, so responses are late because of overload, which the queries would make worse.
func (s *queryPacer) due(nodes int, now time.Time) bool {
	round := time.Duration(nodes) * askPerNode
	if round <= searchEvery {
		return true
	}
	if now.Sub(s.advanced) < trustedFor {
		return false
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
