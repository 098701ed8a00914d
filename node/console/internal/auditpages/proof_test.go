package auditpages

import (
	"context"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/node/console/internal/web/webtest"
)

type countingLeader struct {
	calls int
}

func (l *countingLeader) CallConn(context.Context, rpc.Func) error {
	l.calls++
	return nil
}

func TestAuditProofQueriesLeaderEvenIfViewAgeIsUnknown(t *testing.T) {
	t.Parallel()
	r, l := webtest.NewRequest("/", nil, nil), new(countingLeader)
	r.Request, r.Leader = httptest.NewRequest("POST", "/audit/proof", nil), l
	r.ViewAge = func() (time.Duration, bool) { return 0, false }

	_, err := acceptedLosses(r)
	if err != nil || l.calls != 1 {
		t.Errorf("acceptedLosses made %d calls to the leader, error %v; want 1 call", l.calls, err)
	}
}
