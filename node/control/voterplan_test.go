package control

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
)

// seatsOf parses control nodes from text such as "aL bV- cn". In each word, the first letter is the region.
// The second is L for the leader, V for a voter or n for a non-voter. An optional third character gives the
// condition: - is down, ? is unheard and ~ is up; the default is steady.
func seatsOf(text string) (seats []seat) {
	for i, word := range strings.Fields(text) {
		s := seat{id: fmt.Sprint(i), region: word[:1], leads: word[1] == 'L', votes: word[1] != 'n', condition: steady}
		if len(word) > 2 {
			s.condition = map[byte]condition{'-': down, '?': unheard, '~': up}[word[2]]
		}
		seats = append(seats, s)
	}
	return seats
}

func countSeats(seats []seat, is func(seat) bool) int {
	return len(slices.DeleteFunc(slices.Clone(seats), func(s seat) bool { return !is(s) }))
}

func votes(s seat) bool        { return s.votes }
func votesAndIsUp(s seat) bool { return s.votes && s.isUp() }

func hasMajority(seats []seat) bool {
	return 2*countSeats(seats, votesAndIsUp) > countSeats(seats, votes)
}

func TestVoterPlanKeepsOddCountAndPrefersLiveNodesAcrossRegions(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct{ seats, changes string }{
		"one stays one":                          {"aL bn", ""},
		"one becomes three":                      {"aL bn cn", "+1 +2"},
		"two become one":                         {"aV bL", "-0"},
		"also for a new leader":                  {"aL bV?", "-1"},
		"two wait for a third that is joining":   {"aL bV cn~", ""},
		"but not for one that is down":           {"aL bV cn-", "-1"},
		"four lose the vote that is down":        {"aL aV bV cV-", "-3"},
		"or else one of the largest region":      {"aL aV bV cV", "-1"},
		"a new leader first hears all four":      {"aL aV bV cV?", ""},
		"three keep one that is down":            {"aL bV cV-", ""},
		"unless another can have its vote":       {"aL bV cV- an", "-2 +3"},
		"which returns to its region afterwards": {"aL bV cn aV", "+2 -3"},
		"seven are enough":                       {"aL aV aV bV bV cV cV cn cn", ""},
	} {
		seats := seatsOf(tc.seats)
		var changes []string
		for s := nextVoterChange(seats); s != nil; s = nextVoterChange(seats) {
			s.votes = !s.votes
			changes = append(changes, map[bool]string{true: "+", false: "-"}[s.votes]+s.id)
		}
		if got := strings.Join(changes, " "); got != tc.changes {
			t.Errorf("%s: voter changes for %s = %q, want %q", name, tc.seats, got, tc.changes)
		}
	}
}

// The test tries every mesh of up to four control nodes in three regions, and random meshes of up to ten.
func TestVoterPlanIsSafeAndEndsWithOddCount(t *testing.T) {
	t.Parallel()
	var kinds []string
	for _, region := range "abc" {
		for _, rest := range strings.Fields("V V~ V? V- n n~ n? n-") {
			kinds = append(kinds, string(region)+rest)
		}
	}

	var grow func(mesh string, more int)
	grow = func(mesh string, more int) {
		checkVoterPlan(t, mesh)
		for _, kind := range kinds[:min(more, 1)*len(kinds)] {
			grow(mesh+" "+kind, more-1)
		}
	}
	grow("aL", 3)

	random := rand.New(rand.NewPCG(1, 2))
	for range 5000 {
		mesh := []string{"aL"}
		for range 4 + random.IntN(6) {
			mesh = append(mesh, kinds[random.IntN(len(kinds))])
		}
		random.Shuffle(len(mesh), func(i, j int) { mesh[i], mesh[j] = mesh[j], mesh[i] })
		checkVoterPlan(t, strings.Join(mesh, " "))
	}
}

func checkVoterPlan(t *testing.T, mesh string) {
	t.Helper()
	seats := seatsOf(mesh)
	if !hasMajority(seats) { // without a quorum, no change can be committed
		return
	}

	isDownVoter := func(s seat) bool { return s.votes && s.condition == down }
	for step := 0; ; step++ {
		s := nextVoterChange(seats)
		if s == nil {
			break
		}
		s.votes = !s.votes
		switch {
		case step == len(seats):
			t.Fatalf("mesh %s: the voter changes do not converge", mesh)
		case s.leads, !hasMajority(seats), s.votes && s.condition != steady:
			t.Fatalf("mesh %s: changing node %s demotes the leader, loses the quorum or promotes an unsteady node", mesh, s.id)
		case !s.votes && s.isUp() && slices.ContainsFunc(seats, isDownVoter):
			t.Fatalf("mesh %s: live node %s is demoted while a node that is down keeps its vote", mesh, s.id)
		}
	}

	if slices.ContainsFunc(seats, func(s seat) bool { return s.condition == unheard || !s.votes && s.condition == up }) {
		return // these conditions are transient, and lead to one of the other meshes within seconds
	}
	voters, spare := countSeats(seats, votes), countSeats(seats, func(s seat) bool { return !s.votes && s.isUp() })
	if voters%2 == 0 || voters > MaxVoters || spare > 1 && voters < MaxVoters ||
		spare > 0 && slices.ContainsFunc(seats, isDownVoter) {
		t.Fatalf("mesh %s ends as %+v, want an odd number of voters up to MaxVoters, and no spare node left that should vote",
			mesh, seats)
	}
}
