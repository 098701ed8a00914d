package nodelog_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestLeaderLogsStoppedLostAndReturnedNodes(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	log := &meshLog{T: t}
	mesh := nodetest.Start(log, "eu")
	edge := mesh.AddNode("edge", "proxy")
	edge.AwaitReport()
	const subject = "peer=edge-1 peer_region=edge"

	edge.Stop()
	log.await(0, `level=INFO msg="node stopped"`, subject)
	edge.Start()
	log.await(0, `level=INFO msg="node returned"`, subject)

	mesh.Cut("edge")
	log.await(0, `level=WARN msg="node lost"`, subject)
	before := len(log.all())
	mesh.Heal("edge")
	log.await(before, `level=INFO msg="node returned"`, subject)

	// Dashboards join on this series to show the same node name as the log.
	want := fmt.Sprintf(`iapmesh_build_info{node="edge-1",region="edge",version=%q} 1`, node.Version())
	if !strings.Contains(edge.Metrics(), want) {
		t.Errorf("the proxy's metrics do not contain %s", want)
	}
}
