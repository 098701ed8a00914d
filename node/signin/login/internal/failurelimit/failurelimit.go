// Package failurelimit rate-limits clients whose calls to the leader keep failing, without limiting the
// successful calls from the same address.
package failurelimit

import (
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/iapmesh/iapmesh/internal/fault"
)

const (
	failureEvery = 50 * time.Millisecond
	failureBurst = 100

	maxPendingPerAddress = 8192
	maxFailingAddresses  = 10_000
)

// Limiter limits the rate of failed calls to the leader per client address. Pending calls do not count as
// failures, because thousands of valid users may share an address. Several of them can therefore be refused
// after the limit is reached. Those refusals overdraw the address's token bucket, which blocks the address
// for longer. The zero value is ready to use.
type Limiter struct {
	mu        sync.Mutex
	addresses map[string]*addressBudget // guarded by mu
}

type addressBudget struct {
	failures *rate.Limiter
	pending  int // guarded by Limiter.mu
}

// Begin admits a call and returns a function that the caller must invoke with the call's result. It returns
// nil if the address is over its limit.
func (f *Limiter) Begin(address string, now func() time.Time) (finish func(error)) {
	f.mu.Lock()
	defer f.mu.Unlock()

	b := f.addresses[address]
	if b == nil {
		if f.addresses == nil || len(f.addresses) >= maxFailingAddresses {
			f.addresses = map[string]*addressBudget{}
		}
		b = &addressBudget{failures: rate.NewLimiter(rate.Every(failureEvery), failureBurst)}
		f.addresses[address] = b
	}
	if b.pending >= maxPendingPerAddress || b.failures.TokensAt(now()) < 1 {
		return nil
	}

	b.pending++
	return func(err error) {
		f.mu.Lock()
		defer f.mu.Unlock()

		b.pending--
		switch {
		case fault.Is(err, fault.Unauthenticated):
			b.failures.ReserveN(now(), 1)
		// Other errors, such as those during an outage, consume a token but must never overdraw the bucket.
		case err != nil:
			b.failures.AllowN(now(), 1)
		}
	}
}
