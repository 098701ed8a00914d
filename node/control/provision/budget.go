package provision

import (
	"time"

	"golang.org/x/time/rate"
)

// A budget rate-limits one kind of commit that the leader makes in response to late reports. Every commit is
// sent to every node, so without a limit an overloaded mesh would add to its own load. Deferred changes share
// a later commit, or are no longer needed by then. See docs/decisions/0142.
type budget string

const (
	budgetLate     budget = "audit log ends of late nodes"
	budgetSilent   budget = "silent nodes"
	budgetReturned budget = "returned nodes"
)

// Each budget allows a burst of budgetBurst uses, and then one use per budgetEvery.
const (
	budgetEvery = 5 * time.Second
	budgetBurst = 4
)

// hasBudget reports whether spendBudget would succeed.
func (s *Service) hasBudget(b budget) bool {
	return s.limiterOf(b).TokensAt(s.Clock.Confirmed()) >= 1
}

// spendBudget consumes one use of a budget. It returns false if the budget is exhausted and the change must
// wait.
func (s *Service) spendBudget(b budget) bool {
	return s.limiterOf(b).AllowN(s.Clock.Confirmed(), 1)
}

func (s *Service) limiterOf(b budget) *rate.Limiter {
	return s.limiters.Of(string(b), rate.Every(budgetEvery), budgetBurst)
}
