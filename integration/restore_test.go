package integration_test

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// startMeshWithTwoProxies starts three control nodes and the proxies "loyal" and "thief", each of which
// joins with its own key.
func startMeshWithTwoProxies(t *testing.T) (mesh *nodetest.Mesh, trustedKey, thiefKey string) {
	t.Helper()
	mesh = nodetest.Start(t, "eu-west", "us-east", "ap-south")
	trustedKey = mesh.UseKey("loyal", iapmeshv1.Role_ROLE_PROXY)
	mesh.AddNode("loyal", "proxy")
	thiefKey = mesh.UseKey("thief", iapmeshv1.Role_ROLE_PROXY)
	mesh.AddNode("thief", "proxy")
	return mesh, trustedKey, thiefKey
}

// requireSignInBlocked waits until a region refuses a user's sign-in as blocked. It fails the test if any
// attempt succeeds.
func requireSignInBlocked(t *testing.T, mesh *nodetest.Mesh, region *nodetest.Region, user string) {
	t.Helper()
	mesh.Eventually(region.Name+" blocks "+user, func() bool {
		resp := region.TrySignIn(user)
		if resp.StatusCode == http.StatusOK {
			t.Fatalf("%s: the blocked user %s signed in, want the sign-in refused", region.Name, user)
		}
		return resp.Header.Get("X-Iapmesh-Response") == "blocked"
	})
}

// requireClosedByRestore waits until each region reports that the mesh was restored and awaits an
// operator's confirmation, and checks that it refuses every session with 503.
func requireClosedByRestore(t *testing.T, mesh *nodetest.Mesh, regions []string, sessions ...*nodetest.Session) {
	t.Helper()
	for _, name := range regions {
		region := mesh.In(name)
		mesh.Eventually(name+" says that the mesh was restored", func() bool {
			return region.Answer(nodetest.EchoHost, "/whoami") == "restored"
		})
		for _, s := range sessions {
			if resp := s.Get(region, nodetest.EchoHost, "/whoami"); resp.StatusCode != http.StatusServiceUnavailable {
				t.Errorf("%s answers %s's old session with %s while the mesh is closed, want 503", name, s.User,
					resp.Status)
			}
		}
	}
}

func TestRestoreKeepsRevocationsMadeAfterSnapshot(t *testing.T) {
	t.Parallel()
	mesh, trustedKey, thiefKey := startMeshWithTwoProxies(t)
	control := []string{"eu-west", "us-east", "ap-south"}
	ana, bob := mesh.In("eu-west").SignIn("ana@example.com"), mesh.In("us-east").SignIn("bob@example.com")
	stream := mesh.In("ap-south").Stream(ana)
	saved := mesh.Save("mesh.snapshot")

	mesh.Apply(strings.ReplaceAll(mesh.Configuration(), "hosts: [billing.localhost]",
		"hosts: [elsewhere.localhost]"))
	if resp := ana.Get(mesh.In("eu-west"), nodetest.FinanceHost, "/"); resp.StatusCode != http.StatusNotFound {
		t.Fatalf("status of the billing host after its route was moved = %s, want 404", resp.Status)
	}

	mesh.RevokeKey(thiefKey, iapmeshv1.Cascade_CASCADE_KEEP)
	mesh.Block(bob.Subject)
	mesh.RevokeNode("thief-1")
	laterKey := mesh.UseKey("later", iapmeshv1.Role_ROLE_PROXY)

	status := mesh.Restore(saved, mesh.AuditLog(time.Now().Add(-time.Hour))...)
	if status.Restoration.Phase != iapmeshv1.RestorationPhase_RESTORATION_PHASE_AWAITING_CONFIRMATION ||
		status.Revision.Epoch != 2 {
		t.Fatalf("after the restore: phase %s in epoch %d, want awaiting confirmation in epoch 2",
			status.Restoration.Phase, status.Revision.Epoch)
	}

	var keys, nodes []string
	for _, k := range status.Keys {
		keys = append(keys, k.Name)
	}
	for _, n := range status.Nodes {
		nodes = append(nodes, n.Name)
	}
	if got := strings.Join(keys, " "); strings.Contains(got, "thief") || strings.Contains(got, "later") ||
		!strings.Contains(got, "loyal") || !strings.Contains(got, "bootstrap") {
		t.Errorf("keys awaiting confirmation = %s, want loyal and bootstrap, and neither thief nor later", got)
	}
	if got := strings.Join(nodes, " "); got != "loyal-1" {
		t.Errorf("nodes awaiting confirmation = %s, want only loyal-1", got)
	}

	refused := ""
	for _, d := range status.Refused {
		refused += d.Kind + " " + d.Value + "\n"
	}
	for _, want := range []string{"key " + thiefKey, "user " + bob.Subject, "node "} {
		if !strings.Contains(refused, want) {
			t.Errorf("the denials that survive the restore do not include %q:\n%s", want, refused)
		}
	}

	// Until the restore is confirmed, the mesh refuses everyone, revoked or not.
	select {
	case <-stream:
	case <-time.After(nodetest.Patience):
		t.Error("a stream from before the restore stays open, want it closed")
	}

	requireClosedByRestore(t, mesh, control, ana, bob)
	mesh.Eventually("the quarantined proxy loyal-1 refuses all requests", func() bool {
		return ana.Poll(mesh.In("loyal"), nodetest.EchoHost, "/whoami") >= 400 &&
			mesh.In("loyal").Visit(nodetest.EchoHost, "/whoami").StatusCode >= 400
	})

	if err := mesh.TryJoin("late-1", "thief"); err == nil {
		t.Error("a node joined with a revoked key, want the join refused")
	}
	if err := mesh.TryJoin("late-2", "loyal"); !fault.Is(err, fault.Unavailable) ||
		!strings.Contains(err.Error(), "an administrator must check it") {
		t.Errorf("join before the confirmation: got error %v, want Unavailable with \"an administrator must check it\"",
			err)
	}
	mesh.ForgeKey("forged")
	if err := mesh.TryJoin("late-0", "forged"); !fault.Is(err, fault.Unauthenticated) ||
		strings.Contains(err.Error(), "an administrator must check it") {
		t.Errorf("join with a forged key: got error %v, want Unauthenticated without a mention of the restore", err)
	}

	if got := mesh.Node("loyal-1").Node.State; got != iapmeshv1.NodeState_NODE_STATE_QUARANTINED {
		t.Errorf("state of loyal-1 before the confirmation = %s, want quarantined", got)
	}

	other := mesh.Save("other.snapshot") // a snapshot can be saved even while the restore awaits confirmation
	if _, err := mesh.TryRestore(other); !fault.Is(err, fault.Conflict) {
		t.Errorf("restore another snapshot before the confirmation: got error %v, want Conflict", err)
	}
	if again := mesh.Restore(saved); again.Restoration.Phase != iapmeshv1.RestorationPhase_RESTORATION_PHASE_AWAITING_CONFIRMATION || again.Revision.Epoch != 2 {
		t.Errorf("restoring the same snapshot again: phase %s in epoch %d, want still awaiting confirmation in epoch 2",
			again.Restoration.Phase, again.Revision.Epoch)
	}

	mesh.Confirm()
	for _, name := range append(control, "loyal") {
		region := mesh.In(name)
		region.AwaitReady()
		mesh.Eventually(name+" signs in", func() bool {
			return region.TrySignIn("ana@example.com").StatusCode == http.StatusOK
		})
		region.EventuallyRefuses(ana)
		region.EventuallyRefuses(bob)
		requireSignInBlocked(t, mesh, region, "bob@example.com")
	}

	if resp := ana.Get(mesh.In("eu-west"), nodetest.FinanceHost,
		"/"); resp.StatusCode != http.StatusUnauthorized {
		t.Errorf("status of the billing host after the restore = %s, want 401 because its route is back", resp.Status)
	}
	mesh.Eventually("loyal-1 is live and active again", func() bool {
		n := mesh.Node("loyal-1")
		return n.Live && n.Node.State == iapmeshv1.NodeState_NODE_STATE_ACTIVE
	})
	if got := mesh.Node("thief-1"); got.Node.State != iapmeshv1.NodeState_NODE_STATE_REVOKED {
		t.Errorf("state of thief-1 after the restore = %s, want revoked", got.Node.State)
	}

	if err := mesh.TryJoin("late-3", "thief"); err == nil || fault.Is(err, fault.Unavailable) {
		t.Errorf("join with a revoked key after the confirmation: got error %v, want a permanent refusal", err)
	}
	if err := mesh.TryJoin("late-4", "later"); err == nil || fault.Is(err, fault.Unavailable) {
		t.Errorf("join with the key %s, which is newer than the snapshot: got error %v, want a permanent refusal",
			laterKey, err)
	}
	if err := mesh.TryJoin("late-5", "loyal"); err != nil {
		t.Errorf("join with the confirmed key %s: got error %v, want success", trustedKey, err)
	}

	// Restoring the same file after the confirmation starts a new restore, which also keeps all revocations.
	if again := mesh.Restore(saved, keyring.Denial{Kind: keyring.DenyKey, Value: trustedKey,
		Source: keyring.FromAuditLog}); again.Revision.Epoch != 3 || len(again.Keys) == 0 {
		t.Errorf("second restore: epoch %d with the keys %v awaiting confirmation, want epoch 3 and some keys",
			again.Revision.Epoch, again.Keys)
	}
	for _, k := range mesh.Pending().Keys {
		if k.Id == thiefKey || k.Id == trustedKey {
			t.Errorf("the revoked key %s (%s) awaits confirmation after the second restore, want it left out", k.Id, k.Name)
		}
	}
}

// otherThan returns one of three control nodes that is neither the aggregator nor r. Unlike Mesh.Follower, it
// does not fail if that node has just won an election.
func otherThan(mesh *nodetest.Mesh, r *nodetest.Region) *nodetest.Region {
	all := mesh.Regions()
	if all[1] == r {
		return all[2]
	}
	return all[1]
}

// If the leader dies in the middle of a restore, the next leader continues it, and the administrator's call
// succeeds.
func TestRestoreSurvivesLeaderFailure(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	owner := dialOwner(t, mesh)
	for i := range 300 {
		_, err := profile.Unary(t.Context(), owner, iapmeshv1.KeyServiceClient.IssueKey, &iapmeshv1.IssueKeyRequest{
			Name: "key-" + string(rune('a'+i/26)) + string(rune('a'+i%26)), PublicKey: mesh.NewSecret().PublicKey(),
			Grants: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}})
		mustCommit(t, err)
	}

	thief := mesh.UseKey("thief", iapmeshv1.Role_ROLE_PROXY)
	saved := mesh.Save("mesh.snapshot")
	mesh.RevokeKey(thief, iapmeshv1.Cascade_CASCADE_KEEP)

	leader := mesh.Leader()
	follower := otherThan(mesh, leader)
	type result struct {
		status *iapmeshv1.RestorationStatus
		err    error
	}
	done := make(chan result, 1)
	go func() {
		status, err := mesh.TryRestore(saved)
		done <- result{status, err}
	}()

	mesh.Eventually("the follower reports that the mesh was restored",
		func() bool { return follower.Answer(nodetest.EchoHost, "/whoami") == "restored" })
	leader.Stop()

	var got result
	select {
	case got = <-done:
	case <-time.After(2 * nodetest.Patience):
		t.Fatal("timed out waiting for the restore to return after the leader stopped")
	}
	if got.err != nil {
		t.Fatal(got.err)
	}
	if s := got.status; s.Restoration.Phase != iapmeshv1.RestorationPhase_RESTORATION_PHASE_AWAITING_CONFIRMATION || s.Revision.Epoch != 2 || len(s.Keys) != 301 {
		t.Errorf("after the restore: phase %s in epoch %d with %d keys; want awaiting confirmation in epoch 2 with 301 keys",
			s.Restoration.Phase, s.Revision.Epoch, len(s.Keys))
	}

	leader.Start() // the former leader must also refuse users until the confirmation
	requireClosedByRestore(t, mesh, []string{leader.Name, follower.Name})
	mesh.Confirm()
	mesh.Eventually("every key is active but the revoked one", func() bool {
		keys := mesh.Keys("")
		for _, k := range keys {
			want := iapmeshv1.KeyState_KEY_STATE_ACTIVE
			if k.Id == thief {
				want = iapmeshv1.KeyState_KEY_STATE_REVOKED
			}
			if k.State != want {
				return false // a new leader's view may still be behind
			}
		}
		return len(keys) == 302
	})
}
