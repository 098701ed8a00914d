package integration_test

import (
	"encoding/json"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/export"
	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// A region's aggregator loses its disk. The aggregator of another region has copied its records, and takes
// over receiving the records of its proxy. The first aggregator then gets all of them back.
func TestAuditRecordsSurviveLossOfAggregatorDisk(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	key := mesh.IssueKey("aggregators", func(r *iapmeshv1.IssueKeyRequest) {
		r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_AGGREGATOR}
	})
	far := mesh.In("eu-west")
	near := mesh.AddNodeWith("agg", nodetest.NodeOptions{Key: key, Roles: []string{"aggregator"},
		Region: "us-east"})
	proxy := mesh.AddNodeWith("px", nodetest.NodeOptions{Region: "us-east"})
	ana := far.SignIn("ana@example.com")
	query := &iapmeshv1.QueryRequest{From: timestamppb.Now(), Node: proxy.NodeID(), Newest: true, Limit: 100}

	hasEachDecision := func(aggregator *nodetest.Region) (copies uint64) {
		t.Helper()
		mesh.Eventually(aggregator.Name+" has each decision", func() bool {
			var allowed []string
			for _, r := range aggregator.Records(query) {
				if record := scenario.Decode(t, r); record.Kind == audit.KindDecision && record.Decision == audit.Allow {
					allowed, copies = append(allowed, record.RequestID), r.CopiedMatches
				}
			}
			return auditMatchesRequests(ana.Answers(proxy), allowed)
		})
		return copies
	}

	proxy.Serves(ana, http.StatusOK)
	hasEachDecision(far)

	near.Stop()
	if err := os.RemoveAll(filepath.Join(near.DataDir(), node.CollectDir)); err != nil {
		t.Fatal(err)
	}
	proxy.Serves(ana, http.StatusOK)
	hasEachDecision(far)

	proxy.Stop()
	near.Start()
	near.AwaitReady()
	if hasEachDecision(near) == 0 {
		t.Error("the recovered aggregator reports no copied records, want its records marked as copies")
	}

	near.Stop()
	if err := listRangesAs(t.Context(), near.DataDir(), far.Node()); err != nil {
		t.Errorf("ListRanges by an aggregator: got error %v, want success", err)
	}

	mesh.Drift(time.Minute)
	mesh.Eventually("the mesh's status warns that records have only one copy", func() bool {
		return slices.ContainsFunc(mesh.Status().Warnings, func(w *iapmeshv1.Warning) bool {
			return w.Kind == iapmeshv1.WarningKind_WARNING_KIND_AUDIT_COPIES && strings.HasSuffix(w.Text, "is down")
		})
	})

	mesh.RevokeNodeWithoutWaiting(near.Config().Name)
	for _, r := range []*nodetest.Region{proxy, near} {
		mesh.Eventually(r.Name+" gets no copies", func() bool {
			err := listRangesAs(t.Context(), r.DataDir(), far.Node())
			return err != nil && strings.Contains(err.Error(), "may not copy the audit log")
		})
	}
}

// A proxy's virtual machine is cloned. Only the original serves, the clone takes over when the original
// stops, and each decision of both is recorded exactly once.
func TestOnlyOneOfTwoClonedProxiesServes(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	first := mesh.AddNode("px", "proxy")
	id := first.NodeID()
	ana := mesh.In("eu-west").SignIn("ana@example.com")
	since := time.Now()

	first.Serves(ana, http.StatusOK)
	first.Stop()
	second := first.Copy("px-copy")
	first.Start()
	first.AwaitReady()
	first.AwaitReport() // the machine that reports first is the one that serves

	second.Start()
	mesh.Eventually("the clone reports that another process is running as this node", func() bool {
		return strings.Contains(second.Unready(), "another process is running as this node, at 127.0.0.1 since ")
	})
	if resp, err := ana.Try(second, nodetest.EchoHost, "/whoami"); err != nil ||
		resp.StatusCode != http.StatusServiceUnavailable {
		t.Errorf("request to the clone: got response %v and error %v, want 503", resp, err)
	}
	first.Serves(ana, http.StatusOK)

	mesh.Eventually("the mesh's status warns that the node is running twice", func() bool {
		return slices.ContainsFunc(mesh.Status().Warnings, func(a *iapmeshv1.Warning) bool {
			return a.Kind == iapmeshv1.WarningKind_WARNING_KIND_COPY && a.Subject == id &&
				strings.HasPrefix(a.Text, "node px-1 is running twice: at 127.0.0.1")
		})
	})

	first.Stop()
	second.AwaitReady()
	second.Serves(ana, http.StatusOK)

	mesh.Eventually("the aggregator has every decision of both machines", func() bool {
		var allowed []string
		for _, r := range mesh.Records(&iapmeshv1.QueryRequest{From: timestamppb.New(since), Node: id}) {
			if record := scenario.Decode(t, r); record.Kind == audit.KindDecision && record.Decision == audit.Allow {
				allowed = append(allowed, record.RequestID)
			}
		}
		return auditMatchesRequests(slices.Concat(ana.Answers(first), ana.Answers(second)), allowed)
	})
}

// The leader's machine is cloned. The clone must not vote under the original's identity, and stays out of
// Raft while the original is running.
func TestClonedControlNodeDoesNotVote(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t) // a control node changes its address; see nodetest.RaceDetector

	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	first := mesh.Follower()
	first.Stop()
	second := first.Copy("copy")
	first.Start()
	first.AwaitReady()

	mesh.Eventually("the original node is the leader", func() bool {
		for _, n := range mesh.Status().Nodes {
			if n.Leader && n.Node.Name == first.Config().Name {
				return true
			}
		}
		_, _ = mesh.TryTransferLeadership(first.Config().Name) // fails until the node is a voter again
		return false
	})

	// A follower that has not heard from the new leader yet would tell the clone only that its log is too
	// short, and the clone would exit. Once a change is in force everywhere, every node has heard from the
	// leader.
	mesh.Revoke(mesh.In("eu-west").SignIn("bob@example.com"))

	second.Start()
	mesh.Eventually("the clone reports that another process is running as this node", func() bool {
		return strings.Contains(second.Unready(), "another process is running as this node, at ")
	})
	if !second.Running() {
		t.Errorf("the clone exited with %v, want it to keep running without taking part in elections", second.AwaitEnd())
	}
	ana := mesh.In("eu-west").SignIn("ana@example.com")
	first.Serves(ana, http.StatusOK)
}

func TestAggregatorExportsStoredRecordsToFile(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	eu := mesh.In("eu-west")
	ana := eu.SignIn("ana@example.com")

	eu.Stop()
	path := filepath.Join(t.TempDir(), "audit.jsonl")
	eu.Configure(func(c *node.Config) { c.Audit.Export = []export.Config{{Name: "siem", File: path}} })
	eu.Start()
	eu.AwaitReady()
	eu.Serves(ana, http.StatusOK)

	mesh.Eventually("the export file has every allowed request, and the sign-in from before the export was configured", func() bool {
		data, err := os.ReadFile(path)
		if err != nil {
			return false
		}
		var allowed []string
		signedIn := false
		for line := range strings.Lines(string(data)) {
			var e struct {
				ID     audit.ID     `json:"id"`
				Record audit.Record `json:"record"`
			}
			if err := json.Unmarshal([]byte(line), &e); err != nil || e.ID.Node != eu.NodeID() {
				return false // the last line is not complete yet
			}
			signedIn = signedIn || e.Record.Kind == audit.KindSignIn
			if e.Record.Kind == audit.KindDecision && e.Record.Decision == audit.Allow {
				allowed = append(allowed, e.Record.RequestID)
			}
		}
		return signedIn && auditMatchesRequests(ana.Answers(eu), allowed)
	})
}
