package lostcommits

import (
	"math"
	"time"
)

// backlogTicks is the number of ticks between an aggregator's first answer and the second query. Nodes retry
// their uploads after at most 15 seconds, plus up to half of that as jitter.
const backlogTicks = int(30 * time.Second / restoreDenialsEvery)

// schedule holds the tick of the next query to each aggregator that answered the last one. An aggregator must
// answer twice in a row, because its first answer may lack records that were still waiting on the control
// nodes. That can happen even if no query failed, as when the aggregator starts just before an election.
type schedule map[string]int

func (s schedule) isDue(aggregator string, tick int) bool { return tick >= s[aggregator] }

// note records the outcome of a query.
func (s schedule) note(aggregator string, tick int, answered bool) {
	switch _, answeredBefore := s[aggregator]; {
	case !answered:
		delete(s, aggregator)
	case answeredBefore:
		s[aggregator] = math.MaxInt
	default:
		s[aggregator] = tick + backlogTicks
	}
}
