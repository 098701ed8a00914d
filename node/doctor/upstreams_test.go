package doctor

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/proxy/healthcheck"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestForwardingLoopIsAFinding(t *testing.T) {
	t.Parallel()

	got := judgeUpstream(t.Context(), &proxy.Target{}, http.StatusLoopDetected, nil)

	if got.Result != iapmeshv1.CheckResult_CHECK_RESULT_FINDING || !strings.Contains(got.String(), "forwarding loop") {
		t.Errorf("judgeUpstream = %v, want a finding about a forwarding loop", got)
	}
}

func TestUpstreamCheckIsInconclusiveIfClientAddressIsRefused(t *testing.T) {
	t.Parallel()

	got := judgeUpstream(t.Context(), &proxy.Target{}, http.StatusForbidden, healthcheck.ErrClientRefused)

	if got.Result != iapmeshv1.CheckResult_CHECK_RESULT_NOT_CHECKED {
		t.Errorf("judgeUpstream = %v, want NOT_CHECKED", got)
	}
}

func TestUnreachableIngressIsNotTriedForEachRoute(t *testing.T) {
	t.Parallel()
	var tries atomic.Int64
	var targets []*proxy.Target
	for i := range 100 {
		route := fmt.Sprint("app", i)
		targets = append(targets, &proxy.Target{Config: upstream.Config{URL: "http://ingress", HealthOf: route},
			Routes: []string{route}, Try: func(context.Context) (int, error) {
				tries.Add(1)
				return 0, &upstream.DialError{Err: errors.New("timeout")}
			}})
	}

	checks := tryURL(t.Context(), targets, make(slots, maxTries), "")

	if len(checks) != 1 || tries.Load() > maxTriesPerURL {
		t.Errorf("tryURL made %d attempts and returned %v, want at most maxTriesPerURL attempts and one check",
			tries.Load(), checks)
	}
}
