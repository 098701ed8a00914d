package integration_test

import (
	"net/http"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// The leader stops accepting new connections, but reports still arrive over its established ones, and a
// proxy keeps following it. It must be replaced anyway.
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

	// Raft can no longer reach the old leader, which also serves users. It must still learn of the revocation.
	old.EventuallyRefuses(ana)
	old.Serves(bob, http.StatusOK)
}
