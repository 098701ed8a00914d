package console

import (
	"context"
	"net/http/httptest"
	"testing"
	"time"
)

type countingLeader struct {
	calls int
}

func (l *countingLeader) CallConn(context.Context, call) error {
	l.calls++
	return nil
}

func TestTheProofAsksTheLeaderRightAfterARestart(t *testing.T) {
	t.Parallel()
	v, l := emptyVisit(), new(countingLeader)
	v.r, v.cfg.Leader = httptest.NewRequest("POST", "/audit/proof", nil), l
	v.cfg.Age = func() (time.Duration, bool) { return 0, false }
	_, err := v.acceptedLosses()
	if err != nil || l.calls != 1 {
		t.Errorf("%d calls: %v", l.calls, err)
	}
}
