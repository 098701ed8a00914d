package resource_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/resource"
)

func TestStalenessGivesTimeLeftForSelectedRoutes(t *testing.T) {
	t.Parallel()
	const day = 24 * time.Hour
	config := &resource.Configuration{Routes: []*resource.Route{
		{Name: "plain"},
		{Name: "strict", MaxStaleness: resource.Duration(time.Hour)},
		{Name: "long", MaxStaleness: resource.Duration(7 * day)},
		{Name: "open", MaxStaleness: resource.Duration(time.Hour), OnStale: "allow"},
	}}

	for _, tc := range []struct {
		selector   string
		age        time.Duration // negative if unknown
		want       string
		allStopped bool
	}{
		{"plain", 10 * time.Minute, "max_staleness stops all routes in 23 hours 50 minutes", false},
		{"plain", day, "max_staleness stops all routes in 0 seconds", false},
		{"plain", day + 1, "max_staleness has stopped all routes", true},
		{"plain,long", -1, "max_staleness has stopped all routes", true},
		{"plain,strict", 0, "max_staleness stops all routes within 1 day, the first in 1 hour", false},
		{"plain,open", time.Hour, "max_staleness stops 1 of 2 routes in 23 hours", false},
		{"", 2 * day, "max_staleness has stopped 2 of 4 routes, and stops 1 more in 5 days", false},
		{"", -1, "max_staleness has stopped 3 of 4 routes", false},
		{"open", 30 * day, "", false},
		{"none", 30 * day, "", false},
	} {
		got := config.Staleness(tc.selector, tc.age, tc.age >= 0)
		if got.String() != tc.want || got.AllStopped() != tc.allStopped {
			t.Errorf("routes %q at age %s: %q, all stopped = %t; want %q, %t", tc.selector, tc.age, got,
				got.AllStopped(), tc.want, tc.allStopped)
		}
	}
}
