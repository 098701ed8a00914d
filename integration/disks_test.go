package integration_test

import (
	"errors"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/membership"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func stalledDiskText(r *nodetest.Region, folder string) string {
	return "the disk holding " + filepath.Join(r.DataDir(), folder) + " is stalled"
}

func awaitWarning(mesh *nodetest.Mesh, of *nodetest.Region, text string) {
	mesh.Eventually("status names "+of.Name+" and says that "+text, func() bool {
		status, _ := mesh.TryStatus()
		return slices.ContainsFunc(status.GetWarnings(), func(w *iapmeshv1.Warning) bool {
			return strings.Contains(w.Text, of.Config().Name) && strings.Contains(w.Text, text)
		})
	})
}

// transferTo makes r the leader. It retries, because on a busy machine another node may be elected in the
// meantime.
func transferTo(mesh *nodetest.Mesh, r *nodetest.Region) {
	mesh.Eventually(r.Name+" leads", func() bool {
		_, err := mesh.TryTransferLeadership(r.Config().Name)
		return err == nil
	})
}

func awaitAnotherLeader(mesh *nodetest.Mesh, oldID string) {
	mesh.Eventually("another node leads", func() bool {
		status, err := mesh.TryStatus()
		return err == nil && status.Leader != oldID
	})
}

func TestLeaderWithStalledDiskIsReplacedAndCanStop(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu", "us", "ap")
	old := mesh.Leader()
	oldID, other := old.NodeID(), mesh.Follower()
	bob := other.SignIn("bob@example.com")

	transferTo(mesh, old)
	old.HangDisk()
	mesh.RevokeWithoutWaiting(bob) // the leader's write to its Raft log hangs, so the client retries with the next leader
	awaitAnotherLeader(mesh, oldID)
	other.EventuallyRefuses(bob)

	if err := old.StopWithHangingDisk(); err == nil || !strings.Contains(err.Error(), old.DataDir()) {
		t.Errorf("the node with the stalled disk exited with %v, want an error that names its data directory", err)
	}

	listen := old.Config().Listen
	for _, address := range []string{listen.Mesh, listen.Proxy, listen.Gossip, listen.Ops} {
		if c, err := net.Dial("tcp", address); err == nil {
			c.Close()
			t.Errorf("the listener %s still accepts connections after the node stopped", address)
		}
	}
}

func TestLeaderWithStalledAuditSpoolStepsDownAndRecovers(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu", "us", "ap")
	old, follower := mesh.Leader(), mesh.Follower()
	oldID := old.NodeID()
	// The proxy follows its own region's control node, whose Raft log is about to stall.
	proxy := mesh.AddNodeWith("px", nodetest.NodeOptions{Region: follower.Name})
	ana, bob := old.SignIn("ana@example.com"), proxy.SignIn("bob@example.com")
	stream := old.Events(ana)

	transferTo(mesh, old)
	repairSpool, repairLog := old.HangDisk(identity.SpoolDir), follower.HangDisk(node.RaftDir)
	awaitAnotherLeader(mesh, oldID)
	for r, folder := range map[*nodetest.Region]string{old: identity.SpoolDir, follower: node.RaftDir} {
		awaitWarning(mesh, r, stalledDiskText(r, folder))
		if why := r.Unready(); !strings.Contains(why, stalledDiskText(r, folder)) {
			t.Errorf("/readyz of %s = %q, want it to report the stalled disk", r.Name, why)
		}
		mesh.Eventually(r.Name+" refuses its users", func() bool {
			return ana.Poll(r, nodetest.EchoHost, "/whoami") == http.StatusServiceUnavailable
		})
	}

	<-stream
	mesh.RevokeWithoutWaiting(bob)
	proxy.EventuallyRefuses(bob)

	repairSpool()
	repairLog()
	for _, r := range []*nodetest.Region{old, follower} {
		r.AwaitReady()
		r.EventuallyRefuses(bob)
		mesh.Eventually(r.Name+" serves", func() bool { return ana.Poll(r, nodetest.EchoHost, "/whoami") == http.StatusOK })
	}
}

func TestNonVotersReportStalledDisksAndFailClosed(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu")
	key := mesh.IssueKey("logs", func(r *iapmeshv1.IssueKeyRequest) {
		r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_AGGREGATOR}
	})
	home, proxy := mesh.In("eu"), mesh.AddNode("px", "proxy")
	aggregator := mesh.AddNodeWithKey(key.File, "log", "aggregator")
	ana, bob := home.SignIn("ana@example.com"), proxy.SignIn("bob@example.com")

	repairs := []func(){home.HangDisk(node.CollectDir), aggregator.HangDisk(node.CollectDir)}
	proxy.HangDisk("replica") // the proxy can still record decisions, but cannot store changes
	mesh.RevokeWithoutWaiting(bob)
	awaitWarning(mesh, proxy, stalledDiskText(proxy, "replica"))
	mesh.Eventually("the proxy no longer serves the revoked user", func() bool {
		return bob.Poll(proxy, nodetest.EchoHost, "/whoami") == http.StatusServiceUnavailable
	})
	mesh.RevokeNodeWithoutWaiting("px-1")

	awaitWarning(mesh, home, stalledDiskText(home, node.CollectDir))
	awaitWarning(mesh, aggregator, stalledDiskText(aggregator, node.CollectDir))
	home.Serves(ana, http.StatusOK) // the audit records wait in the spool
	if why := aggregator.Unready(); !strings.Contains(why, stalledDiskText(aggregator, node.CollectDir)) {
		t.Errorf("/readyz of the aggregator = %q, want it to report the stalled disk", why)
	}

	for _, repair := range repairs {
		repair()
	}
	aggregator.AwaitReady()

	if _, removed := errors.AsType[*membership.RemovedError](proxy.AwaitEnd()); !removed {
		t.Errorf("the revoked proxy exited with %v, want a RemovedError", proxy.AwaitEnd())
	}
}
