package health

import (
	"math/bits"
	"slices"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxVotersForLinks limits the search in Electorate.spare, which tries every subset of the voters.
const maxVotersForLinks = 12

// Quorum counts the control nodes of a mesh that uses Raft.
type Quorum struct {
	ControlNodes, Voters int
	Voting               int // voters that can vote now, and are not draining
	Unreached            int // voters that report, but that the leader cannot connect to
	Stopped              int // voters that have just shut down, and are not yet considered silent
	Draining             int // voters that still vote, but are about to shut down

	// Spare is how many more voters the mesh can lose, whichever they are, and still elect a leader.
	Spare int
	// LinksMatter is true if Spare would be higher without the cut links between voters.
	LinksMatter bool
}

// QuorumOf returns the quorum figures of a status.
func QuorumOf(s *iapmeshv1.Status) (q Quorum) {
	for _, n := range s.Nodes {
		if !IsMember(n) || !slices.Contains(n.Node.Roles, iapmeshv1.Role_ROLE_CONTROL) {
			continue
		}
		q.ControlNodes++
		if !n.Voter {
			continue
		}

		q.Voters++
		switch {
		case hasJustStopped(n):
			q.Stopped++
		case IsDraining(n):
			q.Draining++
		case IsUp(n):
			q.Voting++
		case n.Unreached && n.Live:
			q.Unreached++
		}
	}

	// Quorum requires a majority of all voters, including those that are down.
	q.Spare = max(q.Voting-(q.Voters/2+1), 0)
	if q.Voting <= maxVotersForLinks {
		if spare := ElectorateOf(s).spare(); spare < q.Spare {
			q.Spare, q.LinksMatter = spare, true
		}
	}
	return q
}

// Electorate models a Raft election: the voters that can vote now, and the cut links between them.
type Electorate struct {
	voters   []*iapmeshv1.NodeStatus
	majority int
	cut      map[[2]string]bool // pairs of regions, in both orders
	blocked  map[string]bool    // IDs of the followers that some nodes cannot connect to
}

// ElectorateOf returns the electorate of a leader's status.
func ElectorateOf(s *iapmeshv1.Status) Electorate {
	e := Electorate{cut: map[[2]string]bool{}, blocked: map[string]bool{}}
	all := 0
	for _, n := range s.Nodes {
		if !IsMember(n) || !n.Voter {
			continue
		}
		all++
		if IsUp(n) {
			e.voters = append(e.voters, n)
		}
	}
	e.majority = all/2 + 1

	explained := map[string]bool{} // regions at the end of a cut link
	for _, l := range s.Links.GetLinks() {
		if l.State == iapmeshv1.LinkState_LINK_STATE_CUT {
			e.cut[[2]string{l.From, l.To}], e.cut[[2]string{l.To, l.From}] = true, true
			explained[l.To] = true
		}
	}

	// Links do not show a cut within a region, or between only some nodes of two regions.
	for _, n := range e.voters {
		e.blocked[n.Node.Id] = !n.Leader && !explained[n.Node.Region] &&
			slices.ContainsFunc(s.Warnings, func(w *iapmeshv1.Warning) bool {
				return w.Kind == iapmeshv1.WarningKind_WARNING_KIND_NODE_UNREACHED && w.Subject == n.Node.Id
			})
	}
	return e
}

// CanElectWithout reports whether one of the voters that are not lost still reaches a majority.
func (e Electorate) CanElectWithout(lost []*iapmeshv1.NodeStatus) bool {
	var mask uint
	for i, n := range e.voters {
		if slices.Contains(lost, n) {
			mask |= 1 << i
		}
	}
	return e.canElect(mask)
}

// CutLinks returns the names of the voters at both ends of each cut link.
func (e Electorate) CutLinks() (pairs [][2]string) {
	for i, a := range e.voters {
		for _, b := range e.voters[i+1:] {
			if !e.reaches(a.Node, b.Node) {
				pairs = append(pairs, [2]string{a.Node.Name, b.Node.Name})
			}
		}
	}
	return pairs
}

// reaches reports whether two voters can vote for each other. A warning does not say which nodes are
// blocked, so two followers that both have one are taken to be cut off from each other.
func (e Electorate) reaches(a, b *iapmeshv1.Node) bool {
	return a == b || !e.cut[[2]string{a.Region, b.Region}] && (!e.blocked[a.Id] || !e.blocked[b.Id])
}

// canElect is like CanElectWithout. Bit i of lost stands for e.voters[i].
func (e Electorate) canElect(lost uint) bool {
	for i, candidate := range e.voters {
		votes := 0
		for j, voter := range e.voters {
			if lost>>i&1 == 0 && lost>>j&1 == 0 && e.reaches(candidate.Node, voter.Node) {
				votes++
			}
		}
		if votes >= e.majority {
			return true
		}
	}
	return false
}

// spare returns how many voters can be lost, whichever they are, so that the rest still elect a leader.
func (e Electorate) spare() int {
	fatal := len(e.voters) // the fewest losses that prevent an election
	for lost := range uint(1) << len(e.voters) {
		if n := bits.OnesCount(lost); n < fatal && !e.canElect(lost) {
			fatal = n
		}
	}
	return max(fatal-1, 0)
}
