package gate

import (
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/policy"
)

// maxRateCounts limits the caller-route pairs that a node tracks, separately for subjects and for addresses.
// Additional callers share one counter per route (docs/limits.md).
const maxRateCounts = 100_000

// rates holds the counters for the routes' rate limits. They are keyed by route name, so they survive
// configuration changes. Addresses have a separate table, because anonymous clients may have any number of
// addresses and must not crowd out users.
type rates struct{ subjects, addresses ratelimit.Table[rateKey] }

type rateKey struct {
	route  string
	holder holder // zero for the counter shared by callers that do not fit in the table
}

// RateError is the error that Admit returns for a request that is allowed but exceeds its route's rate limit.
// The first such error per minute for a user or service is recorded and wrapped in a Denial. The others are
// only counted by the protocol, so that they cannot fill the spool.
type RateError struct {
	RetryAfter time.Duration // the time until the caller's next request is within the limit
	First      bool          // the first refusal for this caller and route in a minute
	cause      error
}

func (e *RateError) Error() string { return e.cause.Error() }

func (e *RateError) Unwrap() error { return e.cause }

// countRate counts an allowed request against its route's rate limit. It returns nil if the request is within
// the limit, and otherwise the error for Admit to return.
func (g *Gate) countRate(r *Request, v *verdict, now time.Time) error {
	// The node that the caller connected to has already counted a relayed request. Counting it again could
	// refuse a caller who is within the limit, because relay latency varies.
	if r.Caller.Via != nil {
		return nil
	}

	rate, shared := r.Route.Rate, rateKey{route: r.Route.Name}
	table, key := &g.rates.addresses, shared
	if s := r.Caller.Session; s != nil {
		table, key.holder.subject = &g.rates.subjects, s.Identity.Subject
	} else {
		key.holder.network = ratelimit.Network(r.Caller.Source)
	}

	wait, first := table.Take(ratelimit.Call[rateKey]{Key: key, MaxKeys: maxRateCounts, Shared: shared,
		Limit: ratelimit.Limit{Calls: rate.Requests(), Period: rate.Period()}})
	if wait == 0 {
		return nil
	}

	err := &RateError{RetryAfter: wait, First: first,
		cause: fault.New(fault.Exhausted, "over the route's rate limit of %s", rate)}
	if !first || r.Caller.Session == nil {
		return err
	}
	refused := verdict{Decision: policy.Decision{Reason: err.Error()}, err: err, age: v.age, held: v.held}
	return g.deny(r, &refused, now)
}
