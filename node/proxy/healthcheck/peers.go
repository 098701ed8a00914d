package healthcheck

import (
	"cmp"
	"hash/maphash"
	"slices"
)

const (
	// siblingsPerFailure is how many of a region's healthy proxies are checked at once after one has failed.
	// This shows whether the whole region is unreachable, and finds a hundred vanished proxies in a few rounds.
	siblingsPerFailure = 8
	maxSiblings        = roundBudget / CostRequest // per round
)

// peerRotation spreads the checks of healthy proxies in other regions over the rounds. Every proxy makes
// these checks, and each is a TLS handshake, so checking all of them would make the traffic between regions
// grow with the square of the fleet.
type peerRotation[K comparable] struct {
	peerTurn   map[K]uint64      // the round after each proxy's last check
	regionTurn map[string]uint64 // the round after each region's last check
	failing    map[string]int    // the number of failing proxies in each region, in the last round
}

// due returns the checks at PacePeer to run in a round: one in the region that has waited longest, and some
// in each region with a new failure. Without a failure, a proxy is checked at most once per interval.
func (r *peerRotation[K]) due(checks map[K]Check, round, interval uint64, seed maphash.Seed) (keys []K) {
	var healthy []K
	peerTurn, regionTurn, failing := map[K]uint64{}, map[string]uint64{}, map[string]int{}
	for key, c := range checks {
		switch {
		case c.Pace == PacePeer:
			healthy = append(healthy, key)
			peerTurn[key], regionTurn[c.Region] = r.peerTurn[key], r.regionTurn[c.Region]
		case c.Region != "":
			failing[c.Region]++
		}
	}

	// The seed makes each node start with a different proxy.
	slices.SortFunc(healthy, func(a, b K) int {
		if order := cmp.Or(cmp.Compare(regionTurn[checks[a].Region], regionTurn[checks[b].Region]),
			cmp.Compare(peerTurn[a], peerTurn[b])); order != 0 {
			return order
		}
		return cmp.Compare(maphash.Comparable(seed, a), maphash.Comparable(seed, b))
	})

	routine, siblings := false, map[string]int{}
	for _, key := range healthy {
		region := checks[key].Region
		rested := peerTurn[key] == 0 || round+1-peerTurn[key] >= interval
		switch {
		case siblings[region] < siblingsPerFailure*(failing[region]-r.failing[region]) && len(keys) < maxSiblings:
			siblings[region]++
		case !routine && rested:
			routine = true
		default:
			continue
		}
		keys = append(keys, key)
		peerTurn[key], regionTurn[region] = round+1, round+1
	}

	r.peerTurn, r.regionTurn, r.failing = peerTurn, regionTurn, failing
	return keys
}
