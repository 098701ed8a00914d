package control

import (
	"cmp"
	"slices"
)

// MaxVoters bounds the voters: more would make each commit wait for more.
const MaxVoters = 7

// condition is what the leader knows of a control node.
type condition int

const (
	down    condition = iota // it is silent, out of reach, or far behind
	unheard                  // the same, but this leader is too new to tell
	up
	steady // it has been up for PromoteAfter
)

// seat is a member of the engine.
type seat struct {
	id, address, region string
	leads, votes        bool
	condition           condition
}

func (s seat) isUp() bool { return s.leads || s.condition >= up }

// nextVoterChange returns the one member that is to get or lose its vote now, on the way to bestVoters; nil:
// none. No change takes the leader's vote, or leaves the voters that are up without a majority.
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
		return promote // first, so that the mesh never has fewer voters that are up
	case promote == nil && mayJoin && voters < MaxVoters:
		return nil // it will make the number odd without a loss of copies
	case unheardVoter && len(best) > 1:
		return nil // it may be the one that is down
	case 2*votersUp <= voters-1:
		return promote
	}
	return demote
}

// bestVoters chooses among the voters and the steady members. Their number is odd, because an even one bears
// no more losses than the odd one below it, and has more to lose. The leader comes first, then those that are
// up, then the regions with the fewest voters, then those that vote already.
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
