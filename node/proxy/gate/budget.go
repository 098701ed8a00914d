package gate

import (
	"maps"
	"sync"
	"time"
)

// Each user has a byte budget for audit events on each node, shared by all their requests and routes. It
// refills at a fixed rate. This lets a bulk import run at full speed, while preventing any one user from
// filling the spool in a burst.
const (
	budgetPerSecond = 1 << 20 // bytes
	budgetShare     = 8       // a full budget is the size of the spool divided by this
)

// budgets tracks the users whose budget is not full.
type budgets struct {
	mu    sync.Mutex
	full  map[string]time.Time // when each subject's budget will be full again
	swept time.Time
}

// Spend deducts bytes from the caller's budget, and returns how long the caller must wait before recording
// events of that size. A negative number refunds bytes. All anonymous callers share one budget.
func (p *Permit) Spend(bytes int) time.Duration {
	var subject string
	if s := p.Session(); s != nil {
		subject = s.Identity.Subject
	}
	budget := p.gate.cfg.Spool.MaxBytes() / budgetShare
	return max(0, p.gate.budgets.spend(subject, refillTime(int64(bytes)))-refillTime(budget))
}

func refillTime(bytes int64) time.Duration {
	return time.Duration(float64(bytes) / budgetPerSecond * float64(time.Second))
}

// spend deducts cost from a subject's budget, and returns the time until the budget is full again.
func (b *budgets) spend(subject string, cost time.Duration) time.Duration {
	b.mu.Lock()
	defer b.mu.Unlock()
	now := time.Now() // monotonic, so jumps of the node's clock have no effect
	if b.full == nil {
		b.full = map[string]time.Time{}
	}
	if now.Sub(b.swept) > time.Minute {
		maps.DeleteFunc(b.full, func(_ string, at time.Time) bool { return at.Before(now) })
		b.swept = now
	}
	missing := max(0, b.full[subject].Sub(now)) + cost
	b.full[subject] = now.Add(missing)
	return missing
}
