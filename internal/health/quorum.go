package health

import (
	"math/bits"
	"slices"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxVotersForLinks limits the search in spareVoters, which tries every subset of the voters.
const maxVotersForLinks = 12

// Quorum counts the control nodes of a mesh that uses Raft.
type Quorum struct {
	ControlNodes, Voters int
	Voting               int // voters that can vote now
	Unreached            int // voters that report, but that the leader cannot connect to
	Stopped              int // voters that have just shut down, and are not yet considered silent

	// Spare is how many more voters the mesh can lose, whichever they are, and still elect a leader.
	Spare int
	// LinksMatter is true if Spare would be higher without the cut links between voters' regions.
	LinksMatter bool
}

// QuorumOf returns the quorum figures of a status.
func QuorumOf(s *iapmeshv1.Status) (q Quorum) {
	var regions []string // of the voters that can vote
	for _, n := range s.Nodes {
		state := n.Node.State
		if !slices.Contains(n.Node.Roles, iapmeshv1.Role_ROLE_CONTROL) ||
			state == iapmeshv1.NodeState_NODE_STATE_LEFT || state == iapmeshv1.NodeState_NODE_STATE_REVOKED {
			continue
		}
		q.ControlNodes++
		if !n.Voter {
			continue
		}

		q.Voters++
		switch {
		case n.Live && !n.Leader && n.Node.AuditLogEnd.GetClosed():
			q.Stopped++
		case state == iapmeshv1.NodeState_NODE_STATE_ACTIVE && (n.Live && !n.Unreached || n.Leader):
			regions = append(regions, n.Node.Region)
		case n.Unreached && n.Live:
			q.Unreached++
		}
	}

	// Quorum requires a majority of all voters, including those that are down.
	q.Voting = len(regions)
	majority := q.Voters/2 + 1
	q.Spare = max(q.Voting-majority, 0)
	if q.Voting <= maxVotersForLinks {
		if spare := spareVoters(regions, majority, s.Links); spare < q.Spare {
			q.Spare, q.LinksMatter = spare, true
		}
	}
	return q
}

// spareVoters returns how many voters can be lost so that one of the rest still reaches a majority.
func spareVoters(regions []string, majority int, links *iapmeshv1.Links) int {
	cut := map[[2]string]bool{}
	for _, l := range links.GetLinks() {
		if l.State == iapmeshv1.LinkState_LINK_STATE_CUT {
			cut[[2]string{l.From, l.To}], cut[[2]string{l.To, l.From}] = true, true
		}
	}

	canElect := func(lost uint) bool {
		for candidate, from := range regions {
			votes := 0
			for voter, to := range regions {
				if lost>>candidate&1 == 0 && lost>>voter&1 == 0 && !cut[[2]string{from, to}] {
					votes++
				}
			}
			if votes >= majority {
				return true
			}
		}
		return false
	}

	fatal := len(regions) // the fewest losses that prevent an election
	for lost := range uint(1) << len(regions) {
		if n := bits.OnesCount(lost); n < fatal && !canElect(lost) {
			fatal = n
		}
	}
	return max(fatal-1, 0)
}
