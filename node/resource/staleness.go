package resource

import (
	"cmp"
	"fmt"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// DefaultMaxStaleness is how long a proxy that cannot hear of revocations keeps serving a route that does not
// set max_staleness. See docs/decisions/0147-old-state-has-a-limit.md.
const DefaultMaxStaleness = 24 * time.Hour

// MinMaxStaleness is the lowest max_staleness, because nodes refresh their view each second.
const MinMaxStaleness = 2 * time.Second

// StalenessLimit returns the route's max_staleness, or the default.
func (r *Route) StalenessLimit() time.Duration {
	return cmp.Or(time.Duration(r.MaxStaleness), DefaultMaxStaleness)
}

// ExceedsAge reports whether a view of the given age is older than the route's max_staleness. A negative age
// means that the age is unknown, which exceeds every limit.
func (r *Route) ExceedsAge(age time.Duration) bool { return age < 0 || age > r.StalenessLimit() }

// RefusesAge reports whether a node whose view has the given age refuses the route's requests. A negative age
// means that the age is unknown.
func (r *Route) RefusesAge(age time.Duration) bool { return r.ExceedsAge(age) && r.DenyStale() }

// Staleness describes what max_staleness does to a proxy's routes if the proxy receives no more state.
type Staleness struct {
	Routes  int // all routes of the proxy
	Stopped int // the routes that already refuse requests
	Pending int // the routes that will refuse requests later; the remaining routes have on_stale: allow
	// Next and Last are the times left until the first and the last of the pending routes stop.
	Next, Last time.Duration
}

// Staleness evaluates the routes that a route selector matches, for a view of the given age. The age may be
// unknown.
func (c *Configuration) Staleness(selector string, age time.Duration, known bool) (s Staleness) {
	if !known {
		age = -1
	}

	for _, r := range c.Routes {
		if !r.Selected(selector) {
			continue
		}

		s.Routes++
		if r.RefusesAge(age) {
			s.Stopped++
		} else if r.DenyStale() {
			left := r.StalenessLimit() - age
			if s.Pending == 0 || left < s.Next {
				s.Next = left
			}
			s.Last = max(s.Last, left)
			s.Pending++
		}
	}
	return s
}

// AllStopped reports whether the proxy has routes, and refuses all of them.
func (s Staleness) AllStopped() bool { return s.Routes > 0 && s.Stopped == s.Routes }

// String returns a clause such as "max_staleness stops all routes in 23 hours 50 minutes". It returns "" if
// no route will stop.
func (s Staleness) String() string {
	routes := func(n int) string {
		if n == s.Routes {
			return "all routes"
		}
		return fmt.Sprintf("%d of %d routes", n, s.Routes)
	}

	when := "in " + phrase.About(s.Next)
	if phrase.About(s.Last) != phrase.About(s.Next) {
		when = "within " + phrase.About(s.Last) + ", the first " + when
	}

	switch {
	case s.Stopped > 0 && s.Pending > 0:
		return fmt.Sprintf("max_staleness has stopped %s, and stops %d more %s", routes(s.Stopped), s.Pending, when)
	case s.Stopped > 0:
		return "max_staleness has stopped " + routes(s.Stopped)
	case s.Pending > 0:
		return "max_staleness stops " + routes(s.Pending) + " " + when
	}
	return ""
}
