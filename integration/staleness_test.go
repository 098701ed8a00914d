package integration_test

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/rpc"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

// publicRoutes returns the mesh's configuration with both routes open to anyone, so that no session can expire
// while a test skips days. billing replaces the max_staleness line of the billing route.
func publicRoutes(mesh *nodetest.Mesh, billing string) string {
	return strings.NewReplacer("authenticated: true", "anyone: true", "groups: [dev/finance]", "anyone: true",
		"max_staleness: 3s", billing).Replace(mesh.Configuration())
}

// allowStale lets the echo route of a configuration serve from a state of any age.
func allowStale(config string) string {
	return strings.Replace(config, "name: echo\n", "name: echo\nmax_staleness: 24h\non_stale: allow\n", 1)
}

// wantAnswer checks the code with which a node refuses an anonymous request, or "" if it must serve it.
func wantAnswer(t *testing.T, r *nodetest.Region, host, want string) {
	t.Helper()
	resp := r.Visit(host, "/")
	got := resp.Header.Get("X-Iapmesh-Response")
	if got != want {
		t.Errorf("%s at %s: response = %d %q, want %q", host, r.Name, resp.StatusCode, got, want)
	}
}

func awaitServed(mesh *nodetest.Mesh, r *nodetest.Region, host string) {
	visitor := mesh.Program("visitor", "")
	mesh.Eventually(r.Name+" serves "+host, func() bool {
		return visitor.Poll(r, host, "/whoami") == http.StatusOK
	})
}

// restartAfter keeps a node off for the given time, and returns once the node accepts users' connections.
func restartAfter(mesh *nodetest.Mesh, r *nodetest.Region, downtime time.Duration) {
	r.Stop()
	mesh.Drift(downtime)
	r.Start()
	mesh.Eventually(r.Name+" has started", func() bool {
		status, why := r.Health()
		return status != 0 && !strings.Contains(why, "not yet") && !strings.Contains(why, "no view")
	})
}

func wantHealth(t *testing.T, r *nodetest.Region, status int, text string) {
	t.Helper()
	if got, body := r.Health(); got != status || !strings.Contains(body, text) {
		t.Errorf("/readyz of %s = %d %s, want %d with %q", r.Name, got, body, status, text)
	}
}

func TestCutOffProxyServesForOneDayAcrossRestarts(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu")
	edge := mesh.AddNode("edge", "proxy")
	mesh.Apply(publicRoutes(mesh, ""))
	awaitServed(mesh, edge, nodetest.EchoHost)
	if !strings.Contains(edge.Metrics(), "\niapmesh_staleness_left_seconds +Inf\n") {
		t.Error("iapmesh_staleness_left_seconds is finite in a healthy mesh, want +Inf")
	}

	mesh.Cut("edge")
	mesh.Drift(23 * time.Hour)
	restartAfter(mesh, edge, 0)
	wantAnswer(t, edge, nodetest.EchoHost, "")
	if !strings.Contains(edge.Metrics(), "\niapmesh_staleness_left_seconds 35") {
		t.Error("iapmesh_staleness_left_seconds is not just under 3600 after 23 hours")
	}
	wantHealth(t, edge, http.StatusOK, "max_staleness stops all routes in ")

	mesh.Drift(time.Hour)
	wantAnswer(t, edge, nodetest.EchoHost, "stale")
	restartAfter(mesh, edge, 0)
	wantAnswer(t, edge, nodetest.EchoHost, "stale")
	wantHealth(t, edge, http.StatusServiceUnavailable, "max_staleness has stopped all routes")

	// The only control node has been idle for the same day.
	awaitServed(mesh, mesh.In("eu"), nodetest.EchoHost)

	mesh.Heal("edge")
	awaitServed(mesh, edge, nodetest.EchoHost)
	edge.AwaitReady()
}

func TestRouteThatOptsOutKeepsProxyReady(t *testing.T) {
	t.Parallel()
	for _, optOut := range []string{"max_staleness: 3d", "max_staleness: 1h\non_stale: allow"} {
		t.Run(optOut, func(t *testing.T) {
			t.Parallel()
			mesh := nodetest.Start(t, "eu")
			edge := mesh.AddNode("edge", "proxy")
			mesh.Apply(publicRoutes(mesh, optOut))
			awaitServed(mesh, edge, nodetest.FinanceHost)

			mesh.Cut("edge")
			edge.Drift(2 * oneDay)
			restartAfter(mesh, edge, 0)

			wantAnswer(t, edge, nodetest.EchoHost, "stale")
			wantAnswer(t, edge, nodetest.FinanceHost, "")
			wantHealth(t, edge, http.StatusOK, "max_staleness has stopped 1 of 2 routes")
		})
	}
}

func TestOpenStreamEndsWhenStateBecomesTooOld(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu")
	edge := mesh.AddNode("edge", "proxy")
	mesh.Apply(publicRoutes(mesh, ""))
	awaitServed(mesh, edge, nodetest.EchoHost)
	ended := edge.Events(mesh.Program("visitor", ""))

	mesh.Cut("edge")
	edge.Drift(oneDay + time.Second)
	edge.Sweep()

	select {
	case <-ended:
	case <-time.After(20 * time.Second): // less than the interval at which all decisions are re-evaluated
		t.Error("the stream is still open after a day without state, want it closed")
	}
}

func TestProxyWaitsForCurrentStateAfterLongDowntime(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu")
	edge := mesh.AddNode("edge", "proxy")
	mesh.Apply(publicRoutes(mesh, ""))
	awaitServed(mesh, edge, nodetest.EchoHost)
	mesh.Cut("edge")

	t.Log("a short stop adds no wait, even if the state is hours old")
	mesh.Drift(3 * time.Hour)
	restartAfter(mesh, edge, 9*time.Minute)
	wantAnswer(t, edge, nodetest.EchoHost, "")

	t.Log("after a longer stop, the proxy waits, and a second restart does not skip the wait")
	for _, downtime := range []time.Duration{11 * time.Minute, 0} {
		restartAfter(mesh, edge, downtime)
		wantAnswer(t, edge, nodetest.EchoHost, "not_ready")
		wantHealth(t, edge, http.StatusServiceUnavailable, "this node was off for 11 minutes")
	}

	t.Log("the wait ends after a minute")
	mesh.Drift(time.Minute)
	wantAnswer(t, edge, nodetest.EchoHost, "")

	t.Log("or as soon as the state arrives")
	restartAfter(mesh, edge, 11*time.Minute)
	started := time.Now()
	mesh.Heal("edge")
	awaitServed(mesh, edge, nodetest.EchoHost)
	if waited := time.Since(started); waited > 45*time.Second {
		t.Errorf("the proxy served %s after its link came up, want it not to wait for the full minute", waited)
	}
}

func TestSingleNodeServesAfterBeingOffForDays(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu")
	eu := mesh.In("eu")
	mesh.Apply(publicRoutes(mesh, ""))

	started := time.Now()
	restartAfter(mesh, eu, 3*oneDay)
	awaitServed(mesh, eu, nodetest.EchoHost)
	if waited := time.Since(started); waited > 45*time.Second {
		t.Errorf("the node served after %s, want it not to wait for the full minute", waited)
	}
}

func TestControlNodeBehindCutLinkServesByCurrentRulesForDays(t *testing.T) {
	t.Parallel()
	mesh := startWithStableLeader(t)
	leader, voter := mesh.Leader(), mesh.Follower()
	config := publicRoutes(mesh, "")
	mesh.Apply(config)

	cutBothWays(mesh, leader, voter)
	mesh.ApplyWithoutWaiting(strings.Replace(config, "anyone: true", "authenticated: true", 1)) // closes echo
	visitor := mesh.Program("visitor", "")
	awaitCurrentRules := func() {
		awaitServed(mesh, voter, nodetest.FinanceHost)
		mesh.Eventually("the control node enforces the new rule", func() bool {
			return visitor.Poll(voter, nodetest.EchoHost, "/whoami") == http.StatusUnauthorized
		})
	}
	awaitCurrentRules()

	id := voter.NodeID()
	mesh.Drift(oneDay + time.Hour)
	mesh.Eventually("the leader marks the control node as expired", func() bool {
		status, _ := mesh.TryStatus() // fails until the leader has renewed its certificate
		return slices.ContainsFunc(status.GetNodes(), func(n *iapmeshv1.NodeStatus) bool {
			return n.Node.Id == id && n.Node.State == iapmeshv1.NodeState_NODE_STATE_EXPIRED
		})
	})
	restartAfter(mesh, voter, oneDay+time.Hour)
	awaitCurrentRules()
	voter.AwaitReady()

	mesh.Cut(voter.Name)
	voter.Drift(oneDay + time.Minute)
	wantAnswer(t, voter, nodetest.FinanceHost, "stale")
}

func TestStatusGivesTimeLeftDuringOutage(t *testing.T) {
	t.Parallel()
	mesh := startWithStableLeader(t)
	voter := mesh.Follower()
	mesh.Apply(publicRoutes(mesh, ""))
	scenario.AwaitFreshViews(mesh, voter)

	client := must.Get(mesh.Profile().Dial())
	defer client.Close()
	atVoter := iapmeshv1.NewClusterServiceClient(rpc.Conn(func(ctx context.Context, f rpc.Func) error {
		return client.CallNode(ctx, "", voter.API(), f)
	}))
	givesTimeLeft := func(s *iapmeshv1.Status) bool {
		return slices.ContainsFunc(s.GetWarnings(), func(w *iapmeshv1.Warning) bool {
			return strings.Contains(w.Text, "max_staleness stops all routes in 21 hours")
		})
	}

	mesh.Cut(voter.Name)
	mesh.Drift(2*time.Hour + 10*time.Minute)

	mesh.Eventually("the leader gives the time left for the silent node", func() bool {
		status, _ := mesh.TryStatus()
		return givesTimeLeft(status)
	})
	mesh.Eventually("the cut-off node gives the time left", func() bool {
		resp, _ := atVoter.GetStatus(t.Context(), &iapmeshv1.GetStatusRequest{AnyNode: true})
		return resp.GetStatus().GetWithoutLeader() && givesTimeLeft(resp.GetStatus())
	})
}
