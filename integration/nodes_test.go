package integration_test

import (
	"errors"
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/membership"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

func eventuallyBound(mesh *nodetest.Mesh, r *nodetest.Region, key nodetest.Key) {
	mesh.Eventually(r.Name+" is bound to "+key.ID, func() bool { return r.Node().BoundKey == key.ID })
}

func TestNodesRebindToSuccessorOfRotatedKey(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	first := mesh.IssueKey("web", nil)
	a, b := mesh.AddNodeWith("a", nodetest.NodeOptions{Key: first}), mesh.AddNodeWith("b",
		nodetest.NodeOptions{Key: first})
	mesh.AwaitVoters() // by now, both proxies have confirmed their joins
	ana := a.SignIn("ana@example.com")

	b.Stop() // the leader rebinds a node even while it is stopped
	second := mesh.RotateKey(first.ID)
	third := mesh.RotateKey(second.ID)
	eventuallyBound(mesh, a, third)
	eventuallyBound(mesh, b, third)
	b.Start()
	b.AwaitReady()
	for _, r := range []*nodetest.Region{a, b} {
		if n := r.Node(); n.ProvisioningKey != first.ID || n.State != iapmeshv1.NodeState_NODE_STATE_ACTIVE {
			t.Errorf("node %s: joined with the key %s and is %s, want the first key and the state active",
				r.Name, n.ProvisioningKey, n.State)
		}
	}

	mesh.Eventually("the audit log records both rebinds of both nodes", func() bool {
		steps := 0
		for _, r := range mesh.Records(&iapmeshv1.QueryRequest{Kind: "rotation"}) {
			record, err := audit.Decode(r.Record)
			if err != nil {
				t.Fatal(err)
			}
			if d := record.Detail; d["action"] == "node.rebind" && (d["to"] == second.ID || d["to"] == third.ID) {
				steps += len(strings.Fields(d["nodes"]))
			}
		}
		return steps == 4
	})

	// The key leaks and is revoked. From now on, only an administrator can bind a node to another key.
	mesh.RevokeKey(third.ID, iapmeshv1.Cascade_CASCADE_QUARANTINE)
	mesh.In("eu-west").EventuallyRefuses(ana)
	fresh := mesh.IssueKey("web-again", nil)

	a.Release()
	a.AwaitReady() // the node recovers without a restart, with a new session key
	if n := a.Node(); n.BoundKey != third.ID || n.State != iapmeshv1.NodeState_NODE_STATE_ACTIVE {
		t.Errorf("the released node is bound to %s and is %s, want the revoked key and the state active",
			n.BoundKey, n.State)
	}
	bob := a.SignIn("bob@example.com")
	mesh.In("eu-west").EventuallyServes(bob)

	for _, r := range []*nodetest.Region{a, b} { // b is still quarantined
		if err := r.Rebind(fresh); err != nil {
			t.Fatal(err)
		}
		eventuallyBound(mesh, r, fresh)
	}
	if n := b.Node(); n.State != iapmeshv1.NodeState_NODE_STATE_QUARANTINED {
		t.Errorf("state of b after it was bound to another key = %s, want still quarantined", n.State)
	}

	b.Stop() // a quarantined node keeps waiting for its release after a restart
	b.Start()
	b.Release()
	b.AwaitReady()
	if !a.Running() || !b.Running() {
		t.Error("a quarantined node exited, want both to keep running")
	}
	mesh.In("eu-west").Serves(bob, http.StatusOK) // the sessions that node a issued stay valid throughout
}

func TestRevokedNodeExits(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	edge, away := mesh.AddNode("edge", "proxy"), mesh.AddNode("away", "proxy")
	mesh.AwaitVoters()

	away.Stop()
	mesh.OutlastSilence()
	mesh.RevokeNode("edge-1")
	mesh.RevokeNode("away-1")
	control := mesh.WithFollower(func(r *nodetest.Region) error { return mesh.TryRevokeNode(r.Config().Name) })

	away.Start() // this node was stopped when it was revoked
	for _, r := range []*nodetest.Region{edge, away, control} {
		err := r.AwaitEnd()
		var removed *membership.RemovedError
		if !errors.As(err, &removed) || removed.State != keyring.NodeRevoked ||
			!strings.Contains(err.Error(), ": test; this is permanent") {
			t.Errorf("the revoked node %s exited with %v, want a RemovedError with the state revoked and the reason",
				r.Name, err)
		}
	}
}

func TestNodeQuarantinedWhileCutOffRefusesRequestsAfterReconnect(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	edge := mesh.AddNode("edge", "proxy")
	mesh.AwaitVoters()
	ana := mesh.In("eu-west").SignIn("ana@example.com")
	edge.Serves(ana, http.StatusOK)
	stream := edge.Stream(ana)

	mesh.Cut("edge")
	edge.Quarantine()
	edge.Serves(ana, http.StatusOK) // the node is cut off, so it does not know of the quarantine

	mesh.Heal("edge")
	mesh.Eventually("the quarantined node refuses requests", func() bool {
		return ana.Poll(edge, nodetest.EchoHost, "/whoami") == http.StatusMisdirectedRequest
	})
	select {
	case <-stream:
	case <-time.After(nodetest.Patience):
		t.Error("a stream on the quarantined node stays open, want it closed")
	}

	mesh.Cut("edge") // the node must remember the quarantine when it restarts without reaching any other node
	edge.Stop()
	edge.Start()
	edge.AwaitRefusal(ana)

	mesh.Heal("edge")
	edge.Release()
	edge.AwaitReady()
	edge.Serves(ana, http.StatusOK)
}

func TestNodeQuarantinedWhileOffRefusesRequestsWithoutLeader(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	edges, other := []*nodetest.Region{mesh.AddNode("edge-a", "proxy"), mesh.AddNode("edge-b", "proxy"),
		mesh.AddNode("edge-c", "proxy")}, mesh.AddNode("other", "proxy")
	mesh.AwaitVoters()
	ana := mesh.In("eu-west").SignIn("ana@example.com")

	for _, edge := range edges {
		edge.EventuallyServes(ana)
		edge.Stop()
		edge.Quarantine()
		mesh.SlowDown(edge.Name) // give the node plenty of time to serve wrongly before it learns of the quarantine
	}

	other.Stop()
	mesh.In("us-east").Stop()
	mesh.In("ap-south").Stop()
	for !refusesAfterStart(t, mesh, edges[0], ana) {
		if edges = edges[1:]; len(edges) == 0 {
			t.Fatal("inconclusive: in every attempt, this machine stalled for longer than a starting node waits for its status")
		}
	}

	other.Start() // a node that is still trusted serves even without a leader
	mesh.Eventually("the proxy that was not quarantined serves requests", func() bool {
		resp, err := ana.Try(other, nodetest.EchoHost, "/whoami")
		return err == nil && resp.StatusCode == http.StatusOK
	})
}

// refusesAfterStart starts a node that was quarantined while it was off, and checks that it refuses
// requests. The node may serve once its wait for its own status has timed out, which takes at least 3 s
// (decision 0021). In that case the attempt is inconclusive, and refusesAfterStart returns false.
func refusesAfterStart(t *testing.T, mesh *nodetest.Mesh, r *nodetest.Region, s *nodetest.Session) bool {
	t.Helper()
	begun := time.Now()
	r.Start()
	var status int
	mesh.Eventually(r.Name+" answers", func() bool {
		resp, err := s.Try(r, nodetest.EchoHost, "/whoami")
		if err != nil {
			return false
		}
		if status = resp.StatusCode; status == http.StatusOK && time.Since(begun) < 3*time.Second {
			t.Fatalf("the quarantined node %s served a request within 3 s of its start, want it refused", r.Name)
		}
		return status == http.StatusOK || status == http.StatusMisdirectedRequest
	})
	return status != http.StatusOK
}

// The decisions that a node made while it could not know that it was revoked or quarantined must still
// reach the audit log.
func TestRevokedOrQuarantinedNodeDeliversItsAuditRecords(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	revoked, quarantined := mesh.AddNode("revoked", "proxy"), mesh.AddNode("quarantined", "proxy")
	ids := map[string]*nodetest.Region{revoked.NodeID(): revoked, quarantined.NodeID(): quarantined}
	mesh.AwaitVoters()
	ana := mesh.In("eu-west").SignIn("ana@example.com")
	since := time.Now()

	for _, r := range ids {
		r.Serves(ana, http.StatusOK)
		mesh.Cut(r.Name)
	}

	mesh.RevokeNodeWithoutWaiting("revoked-1") // do not wait, because a node that is cut off counts as live for a while
	if _, err := quarantined.TryQuarantine(); err != nil {
		t.Fatal(err)
	}
	for _, r := range ids {
		r.Serves(ana, http.StatusOK)
		r.Serves(ana, http.StatusOK)
		mesh.Heal(r.Name)
	}

	mesh.Eventually("the aggregator has every decision of both nodes", func() bool {
		allowed := map[string][]string{}
		for _, r := range mesh.Records(&iapmeshv1.QueryRequest{From: timestamppb.New(since)}) {
			id, _, _ := splitRecordID(r.Id)
			record := scenario.Decode(t, r)
			if record.Kind == audit.KindDecision && record.Decision == audit.Allow && record.Route == "echo" {
				allowed[id] = append(allowed[id], record.RequestID)
			}
		}
		for id, r := range ids {
			if !auditMatchesRequests(ana.Answers(r), allowed[id]) {
				return false
			}
		}
		return true
	})

	var removed *membership.RemovedError
	if err := revoked.AwaitEnd(); !errors.As(err, &removed) || removed.State != keyring.NodeRevoked {
		t.Errorf("the revoked node exited with %v, want a RemovedError with the state revoked", err)
	}

	revoked.Stop()
	mesh.Cut("revoked")
	revoked.Start() // the node remembers its revocation, and need not ask the mesh again
	revoked.AwaitRefusal(ana)
}

func TestRemovedNodeExitsAndNoLongerCountsTowardsKeyLimit(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	key := mesh.IssueKey("one", func(r *iapmeshv1.IssueKeyRequest) { r.MaxActive = 1 })
	a := mesh.AddNodeWith("a", nodetest.NodeOptions{Key: key})
	ana := a.SignIn("ana@example.com")

	a.Remove()
	var removed *membership.RemovedError
	if err := a.AwaitEnd(); !errors.As(err, &removed) || removed.State != keyring.NodeLeft {
		t.Errorf("the removed node exited with %v, want a RemovedError with the state left", err)
	}
	mesh.AddNodeWith("b", nodetest.NodeOptions{Key: key})
	mesh.In("eu-west").Serves(ana, http.StatusOK) // sessions that the removed node signed stay valid
}

func TestControlNodeVotesAgainAfterReleaseFromQuarantine(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	r := mesh.WithFollower(func(r *nodetest.Region) error {
		rollout, err := r.TryQuarantine()
		if err == nil {
			mesh.AwaitRollout(rollout)
		}
		return err
	})

	mesh.Eventually("the quarantined control node is no longer a voter", func() bool {
		status, err := mesh.TryStatus()
		for _, n := range status.GetNodes() {
			if n.Node.Region == r.Name && n.Voter {
				return false
			}
		}
		return err == nil
	})

	r.Release()
	mesh.AwaitVoters()
	r.AwaitReady()
	ana := r.SignIn("ana@example.com")
	for _, other := range mesh.Regions() {
		other.EventuallyServes(ana)
	}
}

func TestNodeIsAcceptedOnlyFromSourceCIDRsOfItsKey(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	inside := mesh.IssueKey("inside",
		func(r *iapmeshv1.IssueKeyRequest) { r.SourceCidrs = []string{"127.0.0.2/32"} })
	a := mesh.AddNodeWith("a", nodetest.NodeOptions{Key: inside, From: "127.0.0.2"})
	ana := a.SignIn("ana@example.com")

	live := func() bool {
		for _, n := range mesh.Status().Nodes {
			if n.Node.Name == "a-1" {
				return n.Live
			}
		}
		return false
	}
	mesh.Eventually("the node is reported as live", live)

	a.Stop()
	a.DialFrom("127.0.0.3") // simulates a stolen disk that runs at another address
	a.Start()
	mesh.Eventually("the node at the disallowed address is no longer live", func() bool { return !live() })

	begun := time.Now()
	mesh.Eventually("two seconds have passed", func() bool {
		if live() {
			t.Fatal("the node is live although it connects from outside its key's source_cidrs")
		}
		return time.Since(begun) > 2*time.Second
	})

	a.Stop()
	a.DialFrom("127.0.0.2")
	a.Start()
	mesh.Eventually("the node is reported as live again", live)
	a.Serves(ana, http.StatusOK)
}

func TestRemovalOrQuarantineThatWouldBreakQuorumIsRefused(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	gone := mesh.Follower()
	gone.Stop()
	mesh.OutlastSilence()

	for what, try := range map[string]func(*nodetest.Region) error{
		"quarantine": func(r *nodetest.Region) error { _, err := r.TryQuarantine(); return err },
		"remove":     (*nodetest.Region).TryRemove,
	} {
		mesh.Eventually(what+" is refused for the quorum's sake", func() bool {
			leader := mesh.Leader()
			for _, r := range mesh.Regions() {
				if r == leader || r == gone {
					continue
				}
				err := try(r)
				if nodetest.RefusedAsLeader(err) || fault.Is(err, fault.Unavailable) {
					return false // the leader has changed, so retry with the other follower
				}
				if !fault.Is(err, fault.Denied) || !strings.Contains(err.Error(), "quorum requires") {
					t.Fatalf("%s of the last follower: got error %v, want Denied with \"quorum requires\"", what, err)
				}
			}
			return true
		})
	}
}
