package integration_test

import (
	"net/http"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/nodetest"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Reports still arrive over established connections, and a proxy keeps following the blocked node.
func TestLeaderThatRefusesNewConnectionsIsReplaced(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu", "us", "ap")
	mesh.AwaitVoters()
	old := mesh.Leader()
	oldID := old.NodeID()

	proxy := mesh.NewNode("edge", "proxy")
	proxy.Configure(func(c *node.Config) {
		c.Region = old.Name // a proxy follows the control node of its region
		c.Join = node.Join{Addresses: []string{old.API()},
			Key: node.Credential{File: mesh.IssueKey("edge", nil).File}}
	})
	proxy.Start()
	proxy.AwaitReady()
	ana, bob := proxy.SignIn("ana@example.com"), proxy.SignIn("bob@example.com")
	old.Serves(ana, http.StatusOK)

	mesh.BlockInbound(old.Name, true)

	mesh.Eventually("another node leads, and warns about the blocked one", func() bool {
		status, _ := mesh.TryStatus()
		return slices.ContainsFunc(status.GetNodes(), func(n *iapmeshv1.NodeStatus) bool {
			return n.Leader && n.Node.Id != oldID
		}) && slices.ContainsFunc(status.GetWarnings(), func(w *iapmeshv1.Warning) bool {
			return w.Kind == iapmeshv1.WarningKind_WARNING_KIND_NODE_UNREACHED && w.Subject == oldID
		})
	})

	mesh.RevokeWithoutWaiting(ana)
	proxy.EventuallyRefuses(ana)

	// Raft no longer reaches the old leader, which also serves users.
	old.EventuallyRefuses(ana)
	old.Serves(bob, http.StatusOK)
}
