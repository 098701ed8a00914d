package integration_test

import (
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/membership"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

// activateNextCA rotates the CA, and waits until all live nodes know that the new one is active.
func activateNextCA(mesh *nodetest.Mesh) {
	serial := mesh.RotateAuthority()
	mesh.Eventually("the next CA is active", func() bool {
		return slices.ContainsFunc(mesh.Authorities(), func(a *iapmeshv1.AuthorityStatus) bool {
			return a.Authority.Serial == serial && a.Authority.State == iapmeshv1.AuthorityState_AUTHORITY_STATE_ACTIVE
		})
	})
	awaitAllChanges(mesh)
}

func rotateOtherKeys(mesh *nodetest.Mesh) {
	mesh.RotateSigningKeys()
	mesh.RotateGroup(keyring.GroupProxies)
	mesh.RotateGossipKey()
}

func awaitAllChanges(mesh *nodetest.Mesh) {
	mesh.AwaitRollout(&iapmeshv1.Rollout{Revision: mesh.Status().Revision})
}

func awaitStatusText(mesh *nodetest.Mesh, text string) {
	mesh.Eventually("status says: "+text, func() bool {
		status, _ := mesh.TryStatus()
		return slices.ContainsFunc(status.GetWarnings(),
			func(w *iapmeshv1.Warning) bool { return strings.Contains(w.Text, text) })
	})
}

func awaitSignIn(mesh *nodetest.Mesh, r *nodetest.Region) {
	mesh.Eventually(r.Name+" signs users in",
		func() bool { return r.TrySignIn("ana@example.com").StatusCode == http.StatusOK })
}

// awaitStop waits until a proxy fails /readyz for a reason, and checks that it refuses a session.
func awaitStop(t *testing.T, mesh *nodetest.Mesh, r *nodetest.Region, s *nodetest.Session, reason string) {
	t.Helper()
	mesh.Eventually(r.Name+" is not ready: "+reason, func() bool { return strings.Contains(r.Unready(), reason) })
	if status := s.Poll(r, nodetest.EchoHost, "/whoami"); status == http.StatusOK {
		t.Errorf("%s still serves the session although it is not ready, want the request refused", r.Name)
	}
}

// awaitRejoin waits until a proxy has rejoined, and restarts it as `iapmesh run` does.
func awaitRejoin(t *testing.T, r *nodetest.Region) {
	t.Helper()
	if err := r.AwaitEnd(); !node.StartsAnew(err) {
		t.Fatalf("%s exited with %v, want an error that makes it rejoin", r.Name, err)
	}
	r.Start()
	r.AwaitReady()
}

func awaitRemoval(t *testing.T, r *nodetest.Region, text string) {
	t.Helper()
	err := r.AwaitEnd()
	if _, removed := errors.AsType[*membership.RemovedError](err); !removed || !strings.Contains(err.Error(), text) {
		t.Fatalf("%s exited with %v, want a RemovedError that contains %q", r.Name, err, text)
	}
}

func restoreNewMesh(r *nodetest.Region, saved nodetest.Snapshot) {
	r.Stop()
	r.Rebootstrap(saved)
	r.Start()
}

// backUpRaft copies the Raft log of a control node. putBack restarts the node from that copy.
func backUpRaft(t *testing.T, r *nodetest.Region) (putBack func()) {
	t.Helper()
	log, copied := filepath.Join(r.DataDir(), "raft"), filepath.Join(t.TempDir(), "raft")
	r.Stop()
	if err := os.CopyFS(copied, os.DirFS(log)); err != nil {
		t.Fatal(err)
	}
	r.Start()
	r.AwaitReady()

	return func() {
		r.Stop()
		if err := errors.Join(os.RemoveAll(log), os.CopyFS(log, os.DirFS(copied))); err != nil {
			t.Fatal(err)
		}
		r.Start()
	}
}

// awaitLaterTerm waits until a restarted control node would start a higher Raft term than the current one.
// Terms are derived from the clock.
func awaitLaterTerm(mesh *nodetest.Mesh) {
	term := mesh.Status().Term
	mesh.Eventually("the clock's Unix time is past the current Raft term", func() bool { return uint64(time.Now().Unix()) > term })
}

func TestProxiesReconnectToMeshRestoredFromBeforeKeyRotations(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	running, off := mesh.AddNode("running", "proxy"), mesh.AddNode("off", "proxy")
	gone := mesh.AddNode("gone", "proxy")
	saved := mesh.Save("mesh.snapshot")

	gone.Remove()
	gone.AwaitEnd()
	activateNextCA(mesh)
	activateNextCA(mesh)
	rotateOtherKeys(mesh)
	ana, bob := running.SignIn("ana@example.com"), running.SignIn("bob@example.com")
	mesh.Block(bob.Subject)
	awaitAllChanges(mesh)
	off.Stop()

	restoreNewMesh(mesh.In("eu-west"), saved)
	awaitStop(t, mesh, running, ana, "the mesh was restored")

	t.Log("a proxy that restarts while it is cut off does not go back to its old view")
	mesh.Cut("running")
	running.Stop()
	running.Start()
	awaitStop(t, mesh, running, ana, "the mesh was restored")
	mesh.Heal("running")

	mesh.Confirm("off-1", "gone-1")
	awaitSignIn(mesh, running)
	requireSignInBlocked(t, mesh, running, "bob@example.com")

	t.Log("a proxy that was off is listed as unconfirmed until it confirms that it has stopped serving")
	namesOff := func(zone string) bool {
		change := mesh.Apply(mesh.Configuration() + "---\n{kind: Zone, name: " + zone + "}\n")
		if err := mesh.WatchRollout(change, true); err != nil {
			t.Errorf("wait for the rollout: %v", err)
		}
		return slices.ContainsFunc(change.Unconfirmed, func(n *iapmeshv1.NodeBehind) bool { return n.Name == "off-1" })
	}
	awaitStatusText(mesh, "off-1 in off is quarantined, but has not confirmed it")
	if !namesOff("before") {
		t.Error("the rollout does not list off-1 as unconfirmed, although it may still be serving")
	}
	off.Start()
	awaitStop(t, mesh, off, ana, "the mesh was restored")
	awaitStatusText(mesh, "off-1 in off is quarantined and has stopped serving users")
	if namesOff("after") {
		t.Error("the rollout lists off-1 as unconfirmed, although it has confirmed that it stopped serving")
	}

	off.Release()
	awaitSignIn(mesh, off)
}

func TestProxiesNewerThanSnapshotReportDenialsAndRejoin(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	control := mesh.In("eu-west")
	leaked, suspended := mesh.IssueKey("leaked", nil), mesh.IssueKey("suspended", nil)
	saved := mesh.Save("mesh.snapshot")

	activateNextCA(mesh)
	activateNextCA(mesh)
	young := mesh.AddNode("young", "proxy")
	lostKey := mesh.AddNodeWith("lost-key", nodetest.NodeOptions{Key: mesh.IssueKey("later", nil)})
	ana, bob := young.SignIn("ana@example.com"), young.SignIn("bob@example.com")
	mesh.Block(bob.Subject)

	client, err := mesh.Profile().Dial()
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	if _, err := profile.Unary(t.Context(), client, iapmeshv1.KeyServiceClient.SuspendKey,
		&iapmeshv1.SuspendKeyRequest{Key: suspended.ID, Reason: "test"}); err != nil {
		t.Fatal(err)
	}

	mesh.RevokeKey(leaked.ID, iapmeshv1.Cascade_CASCADE_KEEP)

	restoreNewMesh(control, saved)
	awaitStop(t, mesh, young, ana, "the mesh was restored")
	awaitStatusText(mesh, "no record of lost-key-1, young-1, which stopped serving")
	mesh.Eventually("the restored mesh has learned of Bob's block", func() bool { return mesh.Pending().Revoked.GetUsers() == 1 })
	mesh.Confirm()

	for id, want := range map[string]iapmeshv1.KeyState{
		leaked.ID: iapmeshv1.KeyState_KEY_STATE_REVOKED, suspended.ID: iapmeshv1.KeyState_KEY_STATE_SUSPENDED,
	} {
		if key := mesh.Key(id).Key; key.State != want {
			t.Errorf("state of the key %s after the restore = %s, want %v", key.Name, key.State, want)
		}
	}
	awaitRejoin(t, young)
	awaitSignIn(mesh, young)
	requireSignInBlocked(t, mesh, young, "bob@example.com")
	awaitRemoval(t, lostKey, "it rejoins when you start it with a valid key")
}

func TestProxiesUnknownAfterControlPlaneRollbackStopOrRejoin(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	control, old := mesh.In("eu-west"), mesh.AddNode("old", "proxy")
	putBack := backUpRaft(t, control)

	activateNextCA(mesh)
	young, revoked := mesh.AddNode("young", "proxy"), mesh.AddNode("revoked", "proxy")
	bob := old.SignIn("bob@example.com") // this session's revision will be ahead of the rolled-back leader's
	rotateOtherKeys(mesh)
	ana := young.SignIn("ana@example.com") // sign in first, because revoking a proxy ends the sign-ins in progress
	former, revokedID := young.NodeID(), revoked.NodeID()
	revoked.Stop()
	mesh.RevokeNodeWithoutWaiting("revoked-1")
	mesh.Eventually("the audit log has the revocation", func() bool {
		return slices.ContainsFunc(mesh.AuditLog(time.Now().Add(-time.Hour)),
			func(d keyring.Denial) bool { return d.Value == revokedID })
	})
	mesh.Cut("young")
	young.EventuallyServes(ana) // the audit record of this request stays in the proxy's spool
	awaitLaterTerm(mesh)

	putBack()
	mesh.Revoke(bob)
	old.EventuallyRefuses(bob)
	control.EventuallyRefuses(bob)

	mesh.Heal("young")
	awaitRejoin(t, young)
	awaitSignIn(mesh, young)
	awaitSignIn(mesh, old)

	mesh.Eventually("the audit log of the proxy's former identity is uploaded", func() bool {
		_, err := os.Stat(filepath.Join(young.DataDir(), "spool", "former", former))
		return os.IsNotExist(err)
	})
	if proof := scenario.ProveLog(t, mesh, former); !proof.Complete {
		t.Errorf("verification of the former identity's audit log: error = %v, open ends = %v; want a complete proof",
			proof.Err, proof.OpenEnds)
	}

	awaitStatusText(mesh, "denials are in force again")
	revoked.Start()
	awaitRemoval(t, revoked, "it was revoked before the mesh lost its record")
}

// The aggregator's disk is rolled back too, so only the proxies know of the quarantine and the revoked key.
func TestProxyStaysQuarantinedOrRevokedAfterControlPlaneRollback(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	control, key := mesh.In("eu-west"), mesh.IssueKey("fleet", nil)
	control.Stop()
	putBack := control.CopyDisk()
	control.Start()

	quarantined := mesh.AddNode("quarantined", "proxy")
	revokedKey := mesh.AddNodeWith("revoked-key", nodetest.NodeOptions{Key: key})
	ana := quarantined.SignIn("ana@example.com")
	quarantined.Quarantine()
	awaitStop(t, mesh, quarantined, ana, "quarantined")
	mesh.RevokeKey(key.ID, iapmeshv1.Cascade_CASCADE_KEEP)

	control.Stop()
	putBack()
	control.Start()
	awaitStatusText(mesh, "commits may be lost")
	awaitRemoval(t, revokedKey, "was revoked: give this node another key")

	// By the time this second attempt ends, the mesh has also offered the quarantined proxy a rejoin, which it
	// must not take.
	revokedKey.Start()
	awaitRemoval(t, revokedKey, "was revoked: give this node another key")
	awaitStatusText(mesh, "no record of quarantined-1")
	awaitStop(t, mesh, quarantined, ana, "quarantined")
}

func TestRevokedProxyIsListedAsUnconfirmedUntilItStops(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	edge := mesh.AddNode("edge", "proxy")
	ana := edge.SignIn("ana@example.com")

	mesh.Cut("edge")
	mesh.RevokeNode("edge-1")
	if got := mesh.RevokeWithoutWaiting(ana).Unconfirmed; len(got) != 1 || got[0].Problem != "revoked" {
		t.Errorf("unconfirmed nodes while the revoked proxy is cut off = %v, want only that proxy", got)
	}

	mesh.Heal("edge")
	awaitRemoval(t, edge, "was revoked")
	if got := mesh.RevokeWithoutWaiting(ana).Unconfirmed; len(got) != 0 {
		t.Errorf("unconfirmed nodes after the revoked proxy has exited = %v, want none", got)
	}

	control := mesh.In("eu-west")
	mesh.Eventually("the confirmation is committed", func() bool { return edge.Node().UnconfirmedUntil != nil })
	control.Stop()
	control.Start()
	if got := mesh.RevokeWithoutWaiting(ana).Unconfirmed; len(got) != 0 {
		t.Errorf("unconfirmed nodes after a restart of the leader = %v, want none", got)
	}
}

func TestProxyStopsServingIfRollbackUndoesItsReleaseFromQuarantine(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	edge := mesh.AddNode("edge", "proxy")
	edge.Quarantine()
	putBack := backUpRaft(t, mesh.In("eu-west"))
	edge.Release()
	awaitSignIn(mesh, edge)
	ana := edge.SignIn("ana@example.com")

	putBack()
	awaitStop(t, mesh, edge, ana, "quarantined")
}

// The second restore's announcement names no control node, so the proxy has to verify the new control node
// by its CA.
func TestPartitionedProxyReconnectsAfterTwoRestores(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	edge := mesh.AddNode("edge", "proxy")
	ana, saved := edge.SignIn("ana@example.com"), mesh.Save("first.snapshot")

	mesh.Cut("edge")
	restoreNewMesh(mesh.In("eu-west"), saved)
	mesh.Confirm("edge-1")
	mesh.Restore(mesh.Save("second.snapshot"))
	mesh.Confirm()

	mesh.Heal("edge")
	awaitStop(t, mesh, edge, ana, "the mesh was restored")
	edge.Release()
	awaitSignIn(mesh, edge)
}

func TestProxyStopsServingIfControlPlaneRollsBackToEarlierEpoch(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	edge := mesh.AddNode("edge", "proxy")
	putBack := backUpRaft(t, mesh.In("eu-west"))

	mesh.Restore(mesh.Save("mesh.snapshot"))
	mesh.Confirm()
	mesh.Eventually("the proxy is in the new epoch",
		func() bool { return mesh.Node("edge-1").GetReport().GetRevision().GetEpoch() == 2 })
	awaitSignIn(mesh, edge)
	ana, atControl := edge.SignIn("ana@example.com"), mesh.In("eu-west").SignIn("ana@example.com")

	putBack()
	awaitStop(t, mesh, edge, ana, "an epoch that the mesh has lost")
	awaitStatusText(mesh, "edge-1 is not ready: its view is from an epoch")
	behind := mesh.RevokeWithoutWaiting(ana).Behind
	if !slices.ContainsFunc(behind, func(n *iapmeshv1.NodeBehind) bool { return n.Name == "edge-1" }) {
		t.Errorf("nodes behind on the revocation = %v, want edge-1 among them", behind)
	}
	if atControl.Poll(mesh.In("eu-west"), nodetest.EchoHost, "/whoami") == http.StatusOK {
		t.Error("the control node serves a session from the lost epoch after the revocation, want it refused")
	}
}

func TestSurvivingControlNodeReportsDenialsAndStopsAfterRestore(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	survivor := mesh.In("us-east")
	saved := mesh.Save("mesh.snapshot")
	mesh.Block("dev/bob")
	awaitAllChanges(mesh)
	mesh.In("ap-south").Stop()
	survivor.Stop()

	restoreNewMesh(mesh.In("eu-west"), saved)
	survivor.Start()
	mesh.Eventually("the survivor stops serving", func() bool {
		return strings.Contains(survivor.Unready(), "this node is left") || !survivor.Running()
	})
	survivor.Stop()
	if got := mesh.Pending().Revoked.GetUsers(); got != 1 {
		t.Errorf("%d users are blocked, want 1: the user whom only the surviving node knew as blocked", got)
	}
}

func TestOldControlNodesStopServingAfterMeshIsRestoredElsewhere(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct{ younger, restarted bool }{
		"restarted":                 {restarted: true},
		"running":                   {},
		"younger than the snapshot": {younger: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := nodetest.Start(t, "eu-west")
			edge := mesh.AddNode("edge", "proxy")
			saved := mesh.Save("early.snapshot")
			old := []*nodetest.Region{
				mesh.AddNode("us-east", "control", "proxy"), mesh.AddNode("ap-south", "control", "proxy"),
			}
			for _, r := range old {
				mesh.Eventually(r.Name+" votes and leads", func() bool {
					_, err := mesh.TryTransferLeadership(r.Config().Name)
					return err == nil
				})
			}
			if !tc.younger {
				saved = mesh.Save("late.snapshot")
			}
			ana := edge.SignIn("ana@example.com")
			mesh.Block(edge.SignIn("bob@example.com").Subject)
			awaitAllChanges(mesh)

			var restarted []*nodetest.Region
			if tc.restarted {
				restarted = old
			}
			for _, r := range restarted {
				r.Stop()
			}
			restoreNewMesh(mesh.In("eu-west"), saved)
			for _, r := range restarted {
				r.Start()
			}

			for _, r := range old {
				mesh.Eventually(r.Name+" stops serving", func() bool {
					why := r.Unready()
					return strings.Contains(why, "restored") || strings.Contains(why, "is left") || !r.Running()
				})
			}
			awaitStop(t, mesh, edge, ana, "the mesh was restored")

			mesh.Confirm()
			awaitSignIn(mesh, edge)
			requireSignInBlocked(t, mesh, edge, "bob@example.com")
		})
	}
}

func TestProxyFindsReplacedControlNodesThroughJoinAddresses(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "old")
	old, edge := mesh.In("old"), mesh.AddNode("edge", "proxy")
	id, bob := edge.NodeID(), edge.SignIn("bob@example.com")
	edge.Stop()

	next := mesh.AddNode("next", "control", "proxy")
	mesh.Eventually("the new control node leads", func() bool {
		_, err := mesh.TryTransferLeadership(next.Config().Name)
		return err == nil
	})
	mesh.Eventually("the old control node is revoked", func() bool { return mesh.TryRevokeNode("old-1") == nil })
	old.Stop()
	mesh.OutlastSilence()
	activateNextCA(mesh)
	mesh.Block(bob.Subject)

	edge.JoinAddresses(next)
	edge.Start()
	edge.EventuallyRefuses(bob)
	awaitSignIn(mesh, edge)
	if edge.NodeID() != id {
		t.Error("the proxy's node ID changed, want it to keep its identity")
	}
}
