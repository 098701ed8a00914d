package integration_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// loseCommits makes a mesh of three control nodes lose whatever is committed during do. The node away is
// down during do, the Raft log of rolledBack is rolled back afterwards, and ahead, the only node that still
// has the commits, is stopped.
func loseCommits(t *testing.T, ahead, rolledBack, away *nodetest.Region, do func()) {
	t.Helper()
	log, copied := filepath.Join(rolledBack.DataDir(), "raft"), filepath.Join(t.TempDir(), "raft")

	rolledBack.Stop()
	if err := os.CopyFS(copied, os.DirFS(log)); err != nil {
		t.Fatal(err)
	}
	away.Stop()
	rolledBack.Start()

	do()

	ahead.Stop()
	rolledBack.Stop()
	if err := errors.Join(os.RemoveAll(log), os.CopyFS(log, os.DirFS(copied))); err != nil {
		t.Fatal(err)
	}
	rolledBack.Start()
	away.Start()
}

// One control node's disk is rolled back while another node is down, so the mesh loses the commit that
// blocked a user. The third node still has that commit, and the block is restored from it.
func TestBlockFromLostCommitsIsRestoredFromSurvivingNode(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	ahead, away := mesh.In("eu-west"), mesh.In("ap-south")
	proxy := mesh.AddNode("edge", "proxy")
	ana, mallory := ahead.SignIn("ana@example.com"), ahead.SignIn("mallory@example.com")

	var term uint64
	loseCommits(t, ahead, mesh.In("us-east"), away, func() {
		elsewhere, atProxy := ahead.SignIn("mallory@example.com"), ahead.SignIn("mallory@example.com")
		mesh.Block(mallory.Subject)
		ahead.EventuallyRefuses(elsewhere) // use separate sessions, because a browser drops a session that is refused
		proxy.EventuallyRefuses(atProxy)   // the proxy may have been following a node that was just stopped
		term = mesh.Status().Term
		proxy.Stop()
	})
	away.EventuallyServes(mallory) // no reachable node knows of the block

	warns := func(text string) {
		t.Helper()
		mesh.Eventually("status says: "+text, func() bool {
			status, _ := mesh.TryStatus() // fails while there is no leader
			return slices.ContainsFunc(status.GetWarnings(),
				func(w *iapmeshv1.Warning) bool { return strings.Contains(w.Text, text) })
		})
	}

	proxy.Start()
	warns("which the leader does not have. Follow the runbook docs/runbooks/lost-commits.md")

	mesh.Eventually("the Raft term is higher than any term of the lost commits", func() bool {
		status, err := mesh.TryStatus()
		if err == nil && status.Term > term+2 { // each of the two stopped nodes may have started a term
			return true
		}
		_, _ = mesh.TryTransferLeadership("") // fails while there is no leader
		return false
	})
	warns("commits may be lost") // the warning must survive the leader change

	ahead.Start()
	if err := ahead.AwaitEnd(); !errors.Is(err, raftstore.ErrRewritten) {
		t.Fatalf("the control node that was ahead exited with %v, want ErrRewritten", err)
	}
	ahead.Start()
	for _, region := range mesh.Regions() {
		region.EventuallyRefuses(mallory)
		region.EventuallyServes(ana)
	}

	warns("denials are in force again")
}

// The control node that has the lost commits never returns, so the block is restored from the audit log.
func TestBlockFromLostCommitsIsRestoredFromAuditLog(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	archive, away := mesh.In("eu-west"), mesh.In("ap-south")
	ana, mallory := archive.SignIn("ana@example.com"), archive.SignIn("mallory@example.com")

	loseCommits(t, mesh.In("us-east"), archive, away, func() {
		mesh.Block(mallory.Subject)
		mesh.Eventually("the audit log has the block", func() bool {
			return slices.ContainsFunc(mesh.AuditLog(time.Now().Add(-time.Hour)), func(d keyring.Denial) bool {
				return d.Value == mallory.Subject
			})
		})
	})

	away.EventuallyRefuses(mallory)
	away.EventuallyServes(ana)
}

// The first leader after the loss cannot reach an audit log, and reuses the indexes of the lost commits. A
// later leader must still detect the loss.
func TestLaterLeaderFindsLostCommitsInAuditLog(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	archive, away := mesh.In("eu-west"), mesh.In("ap-south")
	ana, mallory := archive.SignIn("ana@example.com"), archive.SignIn("mallory@example.com")
	mesh.UseKey("vault", iapmeshv1.Role_ROLE_AGGREGATOR)
	copies := mesh.AddNode("vault", "aggregator")

	var lostUntil uint64
	loseCommits(t, archive, mesh.In("us-east"), away, func() {
		mesh.Block(mallory.Subject)
		lostUntil = mesh.Status().Revision.Index
		mesh.Eventually("the second aggregator has the audit record of the block", func() bool {
			return slices.ContainsFunc(copies.AuditLog(time.Now().Add(-time.Hour)), func(d keyring.Denial) bool {
				return d.Value == mallory.Subject
			})
		})
		copies.Stop()
	})

	away.EventuallyServes(mallory) // no reachable node knows of the block
	for i := 0; mesh.Status().Revision.Index <= lostUntil; i++ {
		mesh.Block(fmt.Sprint(mallory.Subject, i))
	}

	first := mesh.Status().Term
	mesh.Eventually("a new leader is elected", func() bool {
		_, _ = mesh.TryTransferLeadership("") // fails while there is no leader
		status, err := mesh.TryStatus()
		return err == nil && status.Term > first
	})
	mesh.Block(mallory.Subject + "-last") // a commit proves that the new leader is active

	copies.Start()
	away.EventuallyRefuses(mallory)
	away.EventuallyServes(ana)

	mesh.Eventually("the mesh's status reports that the denials are in force again", func() bool {
		return slices.ContainsFunc(mesh.Status().Warnings, func(w *iapmeshv1.Warning) bool {
			return strings.Contains(w.Text, "denials are in force again")
		})
	})
}
