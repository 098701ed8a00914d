package main

import (
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// TestConnectIsSubjectToRouteRateLimit needs its own mesh, because its script rate limits a route that other scripts use.
func TestConnectIsSubjectToRouteRateLimit(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	runUserScripts(t, nodetest.Start(t, "eu-west"), "rate")
}
