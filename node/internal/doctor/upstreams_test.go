package doctor

import (
	"net/http"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestForwardingLoopIsAFinding(t *testing.T) {
	t.Parallel()

	got := judgeUpstream(t.Context(), &proxy.Target{}, "billing", http.StatusLoopDetected, nil)

	if got.Result != iapmeshv1.CheckResult_CHECK_RESULT_FINDING || !strings.Contains(got.String(), "forwarding loop") {
		t.Errorf("got %v", got)
	}
}
