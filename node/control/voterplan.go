package control

import (
	"cmp"
	"slices"
)

// MaxVoters is the maximum number of voters. More voters would make each commit wait for more
// acknowledgments.
const MaxVoters = 7

// condition is the health of a control node as seen by the leader.
type condition int

const (
	down    condition = iota // not reporting, unreachable or far behind
	unheard                  // looks down, but the leader was elected too recently to be sure
	up
	steady // up for at least PromoteAfter
)

// seat describes a member of the storage engine's cluster for planning voter changes.
type seat struct {
	id, address, region string
	leads, votes        bool
	condition           condition
}

func (s seat) isUp() bool { return s.leads || s.condition >= up }

// nextVoterChange returns the next member to promote or demote in order to converge on bestVoters, or nil if
// no change should be made now. It never demotes the leader, and never leaves the healthy voters without a
// majority.
func nextVoterChange(seats []seat) *seat {
	best := bestVoters(seats)

	var promote, demote *seat
	voters, votersUp, unheardVoter, mayJoin := 0, 0, false, false
	for i, s := range seats {
		switch wanted := slices.Contains(best, s); {
		case wanted && !s.votes && promote == nil:
			promote = &seats[i]
		case !wanted && s.votes && (demote == nil || s.condition < demote.condition):
			demote = &seats[i]
		}

		switch {
		case !s.votes:
			mayJoin = mayJoin || s.condition == unheard || s.condition == up
		case s.isUp():
			voters++
			votersUp++
		default:
			voters++
			unheardVoter = unheardVoter || s.condition == unheard
		}
	}

	if demote != nil && demote.isUp() {
		votersUp--
	}

	switch {
	case demote == nil:
		return promote
	case promote != nil && demote.condition != down:
		if unheardVoter {
			return nil
		}
		return promote // promote first, so that the number of healthy voters never drops
	case promote == nil && mayJoin && voters < MaxVoters:
		return nil // wait for the joining member, which makes the count odd without losing a replica
	case unheardVoter && len(best) > 1:
		return nil // wait, because a voter whose health is still unknown may turn out to be down
	case 2*votersUp <= voters-1:
		return promote
	}
	return demote
}

// bestVoters chooses the ideal set of voters from the current voters and the steady members. The set has an
// odd size, because one more voter would tolerate no more failures and could itself fail. It prefers, in
// order, the leader, members that are not down, members in the regions with the fewest voters, and current
// voters.
func bestVoters(seats []seat) (best []seat) {
	pool := slices.DeleteFunc(slices.Clone(seats), func(s seat) bool {
		return !s.votes && s.condition != steady
	})
	size := min(len(pool)-1+len(pool)%2, MaxVoters)
	inRegion := map[string]int{}
	for len(best) < size {
		next := slices.MinFunc(pool, func(a, b seat) int {
			return cmp.Or(trueFirst(a.leads, b.leads), trueFirst(a.condition != down, b.condition != down),
				inRegion[a.region]-inRegion[b.region], trueFirst(a.votes, b.votes))
		})
		pool = slices.DeleteFunc(pool, func(s seat) bool { return s == next })
		inRegion[next.region]++
		best = append(best, next)
	}
	return best
}

func trueFirst(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return -1
	}
	return 1
}
