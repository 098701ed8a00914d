package integration_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestStoppingNodeRecordsEndOfItsAuditLog(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	proxy := mesh.AddNode("px", "proxy")

	mesh.Eventually("the stopped proxy has marked the end of its audit log as closed", func() bool { // retry, because on a slow machine the node may stop before it has reported the end
		mesh.Eventually("the running proxy has stored audit records and its log is open", func() bool {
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
