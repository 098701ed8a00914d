package ratelimit_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/ratelimit"
)

func TestRefundedCallsDoNotCount(t *testing.T) {
	t.Parallel()
	l, now := &ratelimit.Limiter{Rate: 1, Burst: 1}, time.Unix(1, 0)
	for i := range 5 {
		if !l.Allow("a", now) {
			t.Fatalf("call %d was refused although all earlier calls were refunded", i)
		}
		l.Refund("a", now)
	}

	if !l.Allow("a", now) || l.Allow("a", now) {
		t.Error("the burst changed after refunds, want exactly one call allowed")
	}
}
