package health_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/cluster/health"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestConditionOfClassifiesNodeByLivenessReachabilityAndLag(t *testing.T) {
	t.Parallel()
	for want, s := range map[health.Condition]*iapmeshv1.NodeStatus{
		health.Silent:      nil,
		health.Unreachable: {Live: true, Unreached: true, Behind: 1},
		health.Behind:      {Live: true, Behind: 1},
		health.UpToDate:    {Leader: true},
	} {
		if got := health.ConditionOf(true, s); got != want || health.ConditionOf(false, s) != health.Inactive {
			t.Errorf("ConditionOf(true, %v) = %d, want %d, and Inactive for a node that is not active", s, got, want)
		}
	}
}
