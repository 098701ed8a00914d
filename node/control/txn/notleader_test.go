package txn_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/control/txn"
)

func TestNotLeaderErrorHasCodeAndLeader(t *testing.T) {
	t.Parallel()
	for leader, code := range map[string]string{"": "no_leader", "n-1": "not_leader"} {
		err := fault.ToStatus(&txn.NotLeaderError{ID: leader})
		if fault.CodeOf(err) != code || diag.Node.In(err) != leader {
			t.Errorf("leader %q: error info = %+v, want code %s and that leader", leader, fault.InfoOf(err), code)
		}
	}
}
