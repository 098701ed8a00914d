package integration_test

import (
	"context"
	"errors"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

// addProxyBeside adds a proxy to a control node's region, so that the proxy follows that control node.
func addProxyBeside(mesh *nodetest.Mesh, control *nodetest.Region) *nodetest.Region {
	proxy := mesh.NewNode("edge", "proxy")
	proxy.Configure(func(c *node.Config) {
		c.Region = control.Name
		c.Join = node.Join{Addresses: []string{control.API()},
			Key: node.Credential{File: mesh.IssueKey("edge", nil).File}}
	})
	proxy.Start()
	proxy.AwaitReady()
	return proxy
}

// startWithStableLeader starts three voters whose leader survives the pauses of a loaded machine.
func startWithStableLeader(t *testing.T) *nodetest.Mesh {
	mesh := nodetest.StartWith(t, func(c *node.Config) {
		c.Control.ElectionTimeout = node.Duration(10 * time.Second)
	}, "eu", "us", "ap")
	mesh.AwaitVoters()
	return mesh
}

func cutBothWays(mesh *nodetest.Mesh, a *nodetest.Region, others ...*nodetest.Region) {
	for _, b := range others {
		mesh.CutLink(a.Name, b.Name)
		mesh.CutLink(b.Name, a.Name)
	}
}

func TestRevocationReachesNodesPartitionedOnlyFromLeader(t *testing.T) {
	t.Parallel()
	mesh := startWithStableLeader(t)
	leader, voter := mesh.Leader(), mesh.Follower()
	proxy := addProxyBeside(mesh, voter)
	ana, bob := proxy.SignIn("ana@example.com"), proxy.SignIn("bob@example.com")
	scenario.AwaitEmptyOutbox(mesh, proxy)
	voter.EventuallyServes(ana)

	cutBothWays(mesh, leader, voter, proxy)
	mesh.RevokeWithoutWaiting(ana)

	for _, r := range []*nodetest.Region{proxy, voter} {
		r.EventuallyRefuses(ana)
		r.Serves(bob, http.StatusOK)
	}
}

// thirdRegion returns the region that is neither a nor b.
func thirdRegion(mesh *nodetest.Mesh, a, b *nodetest.Region) *nodetest.Region {
	regions := []*nodetest.Region{mesh.In("eu"), mesh.In("us"), mesh.In("ap")}
	return slices.DeleteFunc(regions, func(r *nodetest.Region) bool { return r == a || r == b })[0]
}

func TestControlNodeBehindCutLinkPassesRevocationsOn(t *testing.T) {
	t.Parallel()
	mesh := startWithStableLeader(t)
	leader, voter := mesh.Leader(), mesh.Follower()
	proxy := addProxyBeside(mesh, voter)
	ana, bob := proxy.SignIn("ana@example.com"), proxy.SignIn("bob@example.com")
	scenario.AwaitEmptyOutbox(mesh, proxy)

	cutBothWays(mesh, proxy, leader, thirdRegion(mesh, leader, voter))
	healOut, healIn := mesh.CutLink(leader.Name, voter.Name), mesh.CutLink(voter.Name, leader.Name)
	mesh.RevokeWithoutWaiting(ana)

	proxy.EventuallyRefuses(ana)
	proxy.Serves(bob, http.StatusOK)

	// Once the link heals, the voter deletes its copy, and the proxy follows the voter's engine again.
	healOut()
	healIn()
	mesh.Eventually("the voter has deleted its copy of the state", func() bool {
		_, err := os.Stat(filepath.Join(voter.DataDir(), "catch-up"))
		return errors.Is(err, fs.ErrNotExist)
	})
	mesh.RevokeWithoutWaiting(bob)
	proxy.EventuallyRefuses(bob)
}

func TestRevocationFetchedBehindCutLinkSurvivesRestartAndRecovery(t *testing.T) {
	t.Parallel()
	mesh := startWithStableLeader(t)
	leader, voter := mesh.Leader(), mesh.Follower()
	ana, bob := voter.SignIn("ana@example.com"), voter.SignIn("bob@example.com")

	cutBothWays(mesh, leader, voter)
	must.Do(t, mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		_, err := iapmeshv1.NewRevocationServiceClient(conn).Revoke(ctx, &iapmeshv1.RevokeRequest{
			Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: ana.Subject, Block: true}, o...)
		return err
	}))
	voter.EventuallyRefuses(ana)

	voter.Stop()
	leader.Stop()
	thirdRegion(mesh, leader, voter).Stop()
	voter.Start()
	voter.EventuallyServes(bob)
	voter.Serves(ana, http.StatusUnauthorized)

	voter.Stop()
	must.Get(voter.Recover())
	voter.Start()
	mesh.Confirm()
	requireSignInBlocked(t, mesh, voter, "ana@example.com")
}

// The proxy's view stays fresh, but only the leader can recheck a sign-in. The proxy must therefore renew
// sessions as it does without a leader.
func TestProxyPartitionedFromLeaderStillRenewsSessions(t *testing.T) {
	t.Parallel()
	mesh := startWithStableLeader(t)
	leader, voter := mesh.Leader(), mesh.Follower()
	proxy := addProxyBeside(mesh, voter)
	ana := proxy.SignIn("ana@example.com")
	scenario.AwaitEmptyOutbox(mesh, proxy)

	cutBothWays(mesh, leader, voter, proxy)
	mesh.Drift(70 * time.Minute)
	scenario.AwaitFreshViews(mesh, proxy)

	// The proxy needs about ten seconds of real time to notice that the leader is silent, and then counts the
	// whole drift as an outage. A request that spans that moment gets 401 instead of 503.
	mesh.Eventually("the proxy renews the session", func() bool {
		return ana.Poll(proxy, nodetest.EchoHost, "/whoami") == http.StatusOK
	})
}

func TestRestartedControlNodeIsReadyOnlyAfterCatchingUp(t *testing.T) {
	t.Parallel()
	mesh := startWithStableLeader(t)
	leader, voter := mesh.Leader(), mesh.Follower()
	ana := voter.SignIn("ana@example.com")
	voter.Stop()
	mesh.RevokeWithoutWaiting(ana)

	// The leader answers the voter, but cannot send it the revocation yet.
	heal := mesh.CutLink(leader.Name, voter.Name)
	voter.Start()
	voter.AwaitReport()
	if got := voter.Unready(); !strings.Contains(got, "has not yet caught up") {
		t.Errorf("reasons that the restarted voter is unready = %q, want \"has not yet caught up\"", got)
	}

	heal()
	voter.AwaitReady()
	if got := ana.Poll(voter, nodetest.EchoHost, "/whoami"); got != http.StatusUnauthorized {
		t.Errorf("status for a revoked session = %d, want 401", got)
	}
}

// On an overloaded machine, a node's first calls time out although the leader is healthy.
func TestRestartedNodeIsNotReadyJustBecauseItsFirstCallsTimeOut(t *testing.T) {
	t.Parallel()
	mesh := startWithStableLeader(t)
	voter := mesh.Follower()
	ana := voter.SignIn("ana@example.com")
	voter.Stop()
	mesh.RevokeWithoutWaiting(ana)

	var heals []func()
	for _, other := range mesh.Regions() {
		if other != voter {
			heals = append(heals, mesh.CutLink(other.Name, voter.Name), mesh.CutLink(voter.Name, other.Name))
		}
	}
	voter.Start()
	mesh.Eventually("the first calls have timed out", func() bool {
		status, why := voter.Health()
		if status == http.StatusOK {
			t.Fatal("the node is ready without the revocation, want it to wait for the leader")
		}
		return strings.Contains(why, "waits for an answer from the leader")
	})

	for _, heal := range heals {
		heal()
	}
	mesh.Eventually("the node refuses the revoked session", func() bool {
		return ana.Poll(voter, nodetest.EchoHost, "/whoami") == http.StatusUnauthorized
	})
	voter.AwaitReady()
}

func TestLongElectionTimeoutPreventsFailoverDuringShortPartition(t *testing.T) {
	t.Parallel()
	mesh := startWithStableLeader(t)
	leader := mesh.Leader()

	mesh.Cut(leader.Name)
	<-time.After(4 * time.Second) // enough for a failover with the default timeout
	mesh.Heal(leader.Name)

	if got := mesh.Leader(); got != leader {
		t.Errorf("leader = %s, want %s", got.Name, leader.Name)
	}
}
