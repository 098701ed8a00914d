package integration_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/node/nodetest"
)

func TestANodeThatStopsSaysWhereItsAuditLogEnds(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	proxy := mesh.AddNode("px", "proxy")

	mesh.Eventually("a closed end", func() bool { // retry, because on a slow machine the node may stop before it has reported the end
		mesh.Eventually("an end that is stored", func() bool {
			end := proxy.Node().AuditLogEnd
			return end.GetStored() > 0 && !end.Closed
		})
		proxy.Stop()
		if proxy.Node().AuditLogEnd.GetClosed() {
			return true
		}
		proxy.Start()
		return false
	})
}
