package integration_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/membership"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestRecoverRebuildsMeshFromSurvivingControlNode(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	mesh.AddNode("edge", "proxy")
	survivor := mesh.In("eu-west")
	ana, bob := survivor.SignIn("ana@example.com"), survivor.SignIn("bob@example.com")
	mesh.Block(bob.Subject)
	survivor.EventuallyRefuses(bob) // wait, because a quorum could commit the block without the survivor

	if _, err := survivor.Recover(); !fault.Is(err, fault.Conflict) {
		t.Errorf("Recover while the node is running: got error %v, want Conflict", err)
	}

	mesh.In("us-east").Stop()
	mesh.In("ap-south").Stop() // both nodes are lost permanently, so there is no quorum
	survivor.Stop()
	if _, err := mesh.In("edge").Recover(); !fault.Is(err, fault.Invalid) {
		t.Errorf("Recover on a proxy, which holds no state: got error %v, want Invalid", err)
	}

	made, err := survivor.Recover(keyring.Denial{Kind: keyring.DenySubject, Value: "dev/carol", Block: true,
		Source: keyring.FromAuditLog, At: time.Now()})
	if err != nil {
		t.Fatal(err)
	}
	if !slices.ContainsFunc(made.Status.Refused,
		func(d *iapmeshv1.Denial) bool { return d.Value == "dev/carol" && d.Block }) {
		t.Errorf("denials after the recovery = %v, want the block of dev/carol from the audit log", made.Status.Refused)
	}
	if made.Status.Revision.Epoch != 2 || len(made.Status.Nodes) != 1 || made.Status.Nodes[0].Name != "edge-1" {
		t.Errorf("status after the recovery = %v, want epoch 2 and only the node edge-1", made.Status)
	}
	if names, err := os.ReadDir(filepath.Join(made.Before, "wal")); err != nil || len(names) == 0 {
		t.Errorf("the old Raft log was not kept in %s (read error: %v)", made.Before, err)
	}

	survivor.Start()
	requireClosedByRestore(t, mesh, []string{"eu-west"}, ana, bob)
	if got := mesh.Node("us-east-1").Node.State; got != iapmeshv1.NodeState_NODE_STATE_LEFT {
		t.Errorf("us-east-1 is %s, want left", got)
	}

	mesh.Confirm()
	for _, name := range []string{"eu-west", "edge"} {
		region := mesh.In(name)
		mesh.Eventually(name+" signs in",
			func() bool { return region.TrySignIn("ana@example.com").StatusCode == http.StatusOK })
		region.EventuallyRefuses(ana)
		region.EventuallyRefuses(bob)
		requireSignInBlocked(t, mesh, region, "bob@example.com")
	}

	// A lost control node rejoins with an empty disk under its old name, and becomes a voter again.
	for _, name := range []string{"us-east", "ap-south"} {
		mesh.In(name).Wipe(survivor)
		mesh.In(name).Start()
		mesh.In(name).AwaitReady()
	}

	mesh.AwaitVoters()
	fresh := mesh.In("us-east").SignIn("ana@example.com")
	for _, region := range mesh.Regions() {
		region.EventuallyServes(fresh)
	}
}

// Decisions that a quorum made without the survivor may be in the audit logs on the survivor's own disk.
func TestRecoverReadsDenialsFromLocalAuditLog(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	survivor := mesh.In("eu-west")
	bob := survivor.SignIn("bob@example.com")
	survivor.Stop()

	log, behind := filepath.Join(survivor.DataDir(), "raft"), filepath.Join(t.TempDir(), "behind")
	replace := func(dir, by string) {
		t.Helper()
		if err := errors.Join(os.RemoveAll(dir), os.CopyFS(dir, os.DirFS(by))); err != nil {
			t.Fatal(err)
		}
	}
	replace(behind, log)

	survivor.Start()
	survivor.AwaitReady()
	mesh.Block(bob.Subject)
	mesh.Eventually("the audit log has Bob's block", func() bool {
		return slices.ContainsFunc(mesh.AuditLog(time.Now().Add(-time.Hour)),
			func(d keyring.Denial) bool { return d.Value == bob.Subject })
	})
	survivor.Stop()
	replace(log, behind) // roll back the Raft log, as if the survivor had fallen behind

	made, err := survivor.Recover()
	if err != nil {
		t.Fatal(err)
	}
	if !slices.ContainsFunc(made.Status.Refused, func(d *iapmeshv1.Denial) bool {
		return d.Kind == "user" && d.Value == bob.Subject && d.Block && d.Source == keyring.FromAuditLog
	}) {
		t.Errorf("denials after the recovery = %v, want Bob's block from the local audit log", made.Status.Refused)
	}
	survivor.Start()
	mesh.Confirm()
	requireSignInBlocked(t, mesh, survivor, "bob@example.com")
}

func TestControlNodeLeftOutOfRecoveryReportsItsDenials(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	survivor, behind := mesh.In("eu-west"), mesh.In("us-east")
	mallory := survivor.SignIn("mallory@example.com")

	survivor.Stop()
	mesh.Block(mallory.Subject) // us-east learns of this block, but the stopped survivor does not
	behind.EventuallyRefuses(mallory)
	behind.Stop()
	mesh.In("ap-south").Stop() // lost permanently

	if _, err := survivor.Recover(); err != nil {
		t.Fatal(err)
	}
	survivor.Start()

	mesh.Eventually("the recovered mesh has a leader", func() bool {
		status, err := mesh.TryStatus()
		return err == nil &&
			status.Leader != ""
	})
	if refused := mesh.Pending().Refused; len(refused) != 0 {
		t.Fatalf("denials before us-east has reported = %v, want none", refused)
	}

	behind.Start() // the node still has the block in its Raft log
	var removed *membership.RemovedError
	if err := behind.AwaitEnd(); !errors.As(err, &removed) || removed.State != keyring.NodeLeft {
		t.Errorf("the node that was left out of the recovery exited with %v, want a RemovedError with the state left", err)
	}

	reportedByNode := false
	for _, d := range mesh.Pending().Refused {
		reportedByNode = reportedByNode || d.Kind == "user" && d.Value == mallory.Subject && d.Block &&
			d.Source == "node/"+removed.NodeID
	}
	if !reportedByNode {
		t.Errorf("pending denials = %v, want Mallory's block as reported by us-east", mesh.Pending().Refused)
	}
	mesh.Confirm()
	requireSignInBlocked(t, mesh, survivor, "mallory@example.com")

	// us-east has confirmed that it stopped, but ap-south has not been heard from.
	var unconfirmed []string
	var resp *iapmeshv1.RevokeResponse
	must.Do(t, mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) (err error) {
		resp, err = iapmeshv1.NewRevocationServiceClient(conn).Revoke(ctx, &iapmeshv1.RevokeRequest{
			Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: mallory.Subject, Reason: "test"}, opts...)
		return err
	}))
	for _, n := range resp.Rollout.Unconfirmed {
		unconfirmed = append(unconfirmed, n.Region+": "+n.Problem)
	}
	if want := []string{"ap-south: replaced by a restore"}; !slices.Equal(unconfirmed, want) {
		t.Errorf("unconfirmed nodes = %q, want %q", unconfirmed, want)
	}
}

func TestMeshIsRecreatedFromSnapshotAndKeepsLaterBlocks(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	edge := mesh.AddNode("edge", "proxy")
	ana, bob, mallory := edge.SignIn("ana@example.com"), edge.SignIn("bob@example.com"),
		edge.SignIn("mallory@example.com")

	saved := mesh.Save("mesh.snapshot")
	mesh.Block(bob.Subject)
	var reported []keyring.Denial
	mesh.Eventually("the audit log has Bob's block", func() bool {
		reported = mesh.AuditLog(time.Now().Add(-time.Hour))
		return slices.ContainsFunc(reported, func(d keyring.Denial) bool {
			return d.Kind == keyring.DenySubject && d.Value == bob.Subject && d.Block
		})
	})
	mesh.Block(mallory.Subject) // this block is not among the reported denials, so only the proxy knows of it
	edge.EventuallyRefuses(mallory)

	// All control nodes are lost, and with them the state.
	for _, name := range []string{"eu-west", "us-east", "ap-south"} {
		mesh.In(name).Stop()
	}
	edge.Serves(ana, http.StatusOK) // the proxy keeps serving from its local view

	recreated := mesh.In("eu-west")
	mesh.Cut("edge")
	recreated.Rebootstrap(saved, reported...)
	recreated.Start()
	requireClosedByRestore(t, mesh, []string{"eu-west"}, ana, bob)

	if err := mesh.TryConfirm(); !fault.Is(err, fault.Conflict) ||
		!strings.Contains(err.Error(), "has not reported its denials yet: edge-1") {
		t.Errorf("confirm the restore before the proxy has reported its denials: got error %v, want Conflict that names edge-1",
			err)
	}
	mesh.Heal("edge")

	states := map[string]iapmeshv1.NodeState{}
	for _, n := range mesh.Status().Nodes {
		if n.Node.Name != "eu-west-1" || n.Node.State != iapmeshv1.NodeState_NODE_STATE_ACTIVE {
			states[n.Node.Name] = n.Node.State
		}
	}
	for name, want := range map[string]iapmeshv1.NodeState{
		"edge-1": iapmeshv1.NodeState_NODE_STATE_QUARANTINED, "eu-west-1": iapmeshv1.NodeState_NODE_STATE_LEFT,
		"us-east-1": iapmeshv1.NodeState_NODE_STATE_LEFT, "ap-south-1": iapmeshv1.NodeState_NODE_STATE_LEFT,
	} {
		if states[name] != want {
			t.Errorf("state of %s after the restore = %s, want %s", name, states[name], want)
		}
	}

	// The proxy learns of the restore from the new control node, and stops serving from its old view.
	requireClosedByRestore(t, mesh, []string{"edge"}, ana, bob, mallory)
	mesh.Eventually("the proxy has reported that Mallory is blocked", func() bool {
		for _, d := range mesh.Pending().Refused {
			if d.Kind == "user" && d.Value == mallory.Subject && strings.HasPrefix(d.Source, "node/") {
				return true
			}
		}
		return false
	})

	mesh.Confirm()
	for _, region := range []*nodetest.Region{recreated, edge} { // the proxy recovers without intervention
		mesh.Eventually(region.Name+" signs in",
			func() bool { return region.TrySignIn("ana@example.com").StatusCode == http.StatusOK })
		for _, user := range []string{"bob@example.com", "mallory@example.com"} {
			requireSignInBlocked(t, mesh, region, user)
		}
		region.EventuallyRefuses(ana)
	}
	mesh.Eventually("edge-1 reports to the new leader", func() bool { return mesh.Node("edge-1").Live })
	// A new node can join the recreated mesh with a key from before the snapshot.
	mesh.AddNode("late", "proxy")
}

// A node may know of far more denials than fit in one report. It must send the rest as soon as it can,
// until all are reported.
func TestNodeReportsAllDenialsInSeveralBatches(t *testing.T) {
	t.Parallel()
	const many = 300
	mesh := nodetest.Start(t, "eu-west")
	edge := mesh.AddNode("edge", "proxy")
	mallory := edge.SignIn("mallory@example.com")
	saved := mesh.Save("mesh.snapshot")

	for i := range many {
		mesh.Block(fmt.Sprintf("dev/left-%03d", i))
	}
	mesh.Block(mallory.Subject)
	edge.EventuallyRefuses(mallory)

	recreated := mesh.In("eu-west")
	recreated.Stop()
	recreated.Rebootstrap(saved)
	recreated.Start()

	mesh.Eventually("the restored mesh has a leader", func() bool {
		status, err := mesh.TryStatus()
		return err == nil &&
			status.Leader != ""
	})
	mesh.Confirm()

	blocked := 0
	for _, d := range mesh.Pending().Refused {
		if d.Kind == "user" && d.Block {
			blocked++
		}
	}
	if blocked != many+1 {
		t.Errorf("%d users are blocked after the confirmation, want %d", blocked, many+1)
	}
	requireSignInBlocked(t, mesh, recreated, "mallory@example.com")
}

func TestRestoreIntoUsedEpochSuggestsNextEpoch(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	mesh.AddNode("edge", "proxy")
	saved := mesh.Save("mesh.snapshot")
	mesh.Restore(saved)
	mesh.Confirm()
	mesh.Eventually("the proxy is in the new epoch",
		func() bool { return mesh.Node("edge-1").GetReport().GetRevision().GetEpoch() == 2 })

	recreated := mesh.In("eu-west")
	recreated.Stop()
	recreated.Rebootstrap(saved)
	recreated.Start()

	const advice = "edge-1 is in epoch 2: restore again with --epoch 3"
	mesh.Eventually("the mesh's status advises restoring with --epoch 3", func() bool {
		status, _ := mesh.TryStatus()
		return slices.ContainsFunc(status.GetWarnings(),
			func(w *iapmeshv1.Warning) bool { return strings.Contains(w.Text, advice) })
	})
	if problems := mesh.Pending().Problems; len(problems) != 1 || !strings.Contains(problems[0], advice) {
		t.Errorf("problems of the pending restore = %q, want only the advice %q", problems, advice)
	}
	if err := mesh.TryConfirm(); !fault.Is(err, fault.Conflict) || !strings.Contains(err.Error(), advice) {
		t.Errorf("confirm the restore: got error %v, want Conflict with %q", err, advice)
	}
	if why := mesh.In("edge").Unready(); !strings.Contains(why, "the mesh was restored") {
		t.Errorf("/readyz of the proxy = %q, want it unready because \"the mesh was restored\"", why)
	}
}
