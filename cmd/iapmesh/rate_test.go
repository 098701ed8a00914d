package main

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/testkit/tier"
	"github.com/iapmesh/iapmesh/node/nodetest"
)

// TestConnectIsSubjectToRouteRateLimit needs its own mesh, because its script rate limits a route that other scripts use.
func TestConnectIsSubjectToRouteRateLimit(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	runUserScripts(t, nodetest.Start(t, "eu-west"), "rate")
}
