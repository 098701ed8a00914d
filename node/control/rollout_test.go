package control_test

import (
	"slices"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// reportsRevision makes a node report that it serves the given revision.
func (w *fixture) reportsRevision(j *joiner, at revision.Revision) {
	w.Reports.Set(j.id(), &iapmeshv1.NodeReport{Revision: state.RevisionProto(at)})
}

// watch watches the rollout of a change until it is in force on all awaited nodes, or on all nodes if
// everywhere is set.
func (w *fixture) watch(at revision.Revision, everywhere bool) (done chan error) {
	done = make(chan error, 1)
	go func() {
		done <- w.WatchRollout(w.t.Context(), at, everywhere, func(*iapmeshv1.Rollout) error { return nil })
	}()
	return done
}

func TestRolloutCompletesWhenLastNodeReports(t *testing.T) {
	t.Parallel()
	w := start(t)
	live, silent := w.joined(w.boot, "live", "eu-west"), w.joined(w.boot, "silent", "us-east")
	w.allNodesReport()
	w.clock.advance(keyring.LiveWithin + time.Second)
	w.allNodesReport(silent)

	at, err := w.revoke(user, "okta/ana", true)
	must.Do(t, err)
	committed := w.clock.now()
	reporting, everywhere := w.watch(at, false), w.watch(at, true)
	if r := w.Rollout(at); r.Complete || r.InForce != 0 || len(r.Behind) != 3 {
		t.Errorf("rollout before any report = %+v, want incomplete with 3 nodes behind", r)
	}
	// A revision from lost commits has a higher index but an earlier term, and must not count.
	w.reportsRevision(live, revision.Revision{Epoch: at.Epoch, Term: at.Term - 1, Index: at.Index + 100})
	w.reportsRevision(w.firstNode, at)
	if r := w.Rollout(at); r.Complete || r.InForce != 1 {
		t.Errorf("rollout with one node at a lost revision = %+v, want incomplete and in force on 1 node", r)
	}

	w.reportsRevision(live, at)
	must.Do(t, <-reporting)

	r := w.Rollout(at)
	if !r.Complete || r.AllNodes || r.InForce != 2 || len(r.Behind) != 1 {
		t.Fatalf("rollout with a silent node = %+v, want complete but not on all nodes, in force on 2 and 1 behind", r)
	}
	if n := r.Behind[0]; n.Name != "silent" || n.Awaited || !n.Since.AsTime().Equal(committed) ||
		!n.LastContact.AsTime().Before(committed) {
		t.Errorf("node that is behind = %+v, want the silent node, not awaited, and behind since the commit", n)
	}
	select {
	case err := <-everywhere:
		t.Fatalf("the watch for all nodes returned %v before the silent node had the change", err)
	default:
	}

	w.clock.advance(time.Hour)
	w.reportsRevision(silent, w.view().Revision)
	must.Do(t, <-everywhere)
	records := func() []*audit.Record { return w.auditLog.with(audit.KindRevocation, "of", "revoke.user") }
	waittest.Eventually(w.t, "the audit log records that the change is in force", func() bool { return len(records()) == 1 })
	if d := records()[0].Detail; d["revision"] != at.String() || d["after"] != "1h0m0s" || d["nodes"] != "3" {
		t.Errorf("audit record details = %v, want the change's revision, after=1h0m0s and nodes=3", d)
	}

	err = <-w.watch(revision.Revision{Epoch: at.Epoch, Index: at.Index + 1000}, false)
	wantKind(t, "a revision that is not there", err, fault.NotFound, "the newest is")
}

func TestStatusReportsHowManyChangesNodeIsBehind(t *testing.T) {
	t.Parallel()
	w := start(t)
	j := w.joined(w.boot, "px", "eu-west")
	w.settled()
	w.allNodesReport()
	behind := func() uint64 {
		status, err := w.Status(t.Context())
		must.Do(t, err)
		i := slices.IndexFunc(status.Nodes, func(n *iapmeshv1.NodeStatus) bool { return n.Node.Id == j.id() })
		return status.Nodes[i].Behind
	}

	if n := behind(); n != 0 {
		t.Errorf("the up-to-date node is %d changes behind, want 0", n)
	}

	for _, id := range []string{"sid-1", "sid-2", "sid-3"} {
		must.Do(t, errOf2(w.revoke(session, id, false)))
	}
	if n := behind(); n != 3 {
		t.Errorf("the node is %d changes behind, want 3", n)
	}
}

func TestRolloutDoesNotWaitForRevokedNode(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.joined(w.boot, "dead", "us-east")
	at, err := w.revoke(session, "sid-1", false)
	must.Do(t, err)

	done := w.watch(at, true)
	must.Do(t, errOf2(w.revoke(onNode, "dead", false)))
	w.reportsRevision(w.firstNode, w.view().Revision)
	must.Do(t, <-done)
}

// Rollout progress is not stored. A new leader rebuilds it by comparing the nodes' reports with the same
// revision.
func TestNewLeaderContinuesTrackingRollout(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	stop := w.lead(w.Controller)
	px := w.joined(w.boot, "px", "eu-west")
	at, err := w.revoke(session, "sid-1", false)
	must.Do(t, err)
	w.reportsRevision(px, at)
	stop()

	w.Controller = control.New(w.config) // the new leader has received no reports
	defer w.lead(w.Controller)()
	w.reportsRevision(w.firstNode, at)
	if r := w.Rollout(at); r.Complete {
		t.Errorf("rollout on a new leader before the proxy has reported = %+v, want it incomplete", r)
	}
	done := w.watch(at, true)
	w.reportsRevision(px, at)
	must.Do(t, <-done)

	// A revision from an earlier term that this leader did not inherit is a lost commit.
	forgotten := revision.Revision{Epoch: at.Epoch, Term: at.Term - 1, Index: at.Index + 5}
	wantKind(t, "a forgotten change", <-w.watch(forgotten, true), fault.Conflict, "lost revision")
}

func TestStuckNodeDelaysCARotationForTwoMinutes(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	registry := prometheus.NewRegistry()
	w.configure(func(c *control.Config) { c.Registerer = registry })
	w.start()
	stuck := w.joined(w.boot, "stuck", "us-east")
	w.settled()
	w.allNodesReport()
	old := w.view()

	serial, _, err := w.Secrets.RotateAuthority(t.Context(), "admin/ana", false)
	must.Do(t, err)
	state := func() keyring.AuthorityState { return w.view().Keyring.Authorities[serial].State }
	for passed := time.Duration(0); passed < keyring.FollowWithin; passed += 10 * time.Second {
		if s := state(); s != keyring.AuthorityPrepared {
			t.Fatalf("after %v the new CA is %s, want prepared while a live node does not have it", passed, s)
		}
		w.clock.advance(10 * time.Second)
		w.allNodesReport(stuck)
		w.reportsRevision(stuck, old.Revision)
	}
	waittest.Eventually(w.t, "the new CA is active", func() bool { return state() == keyring.AuthorityActive })

	status, err := w.Status(t.Context())
	must.Do(t, err)
	if !slices.ContainsFunc(status.Warnings, func(a *iapmeshv1.Warning) bool {
		return a.Kind == iapmeshv1.WarningKind_WARNING_KIND_NODE_BEHIND && a.Subject == stuck.id()
	}) {
		t.Errorf("status warnings = %+v, want a node-behind warning for the stuck node", status.Warnings)
	}
	if n, err := testutil.GatherAndCount(registry, "iapmesh_nodes_stuck"); n != 1 || err != nil {
		t.Errorf("iapmesh_nodes_stuck has %v series (error %v), want 1", n, err)
	}
}

func TestForcedCARotationDoesNotWaitForNodes(t *testing.T) {
	t.Parallel()
	w := start(t)
	slow := w.joined(w.boot, "slow", "us-east")
	w.settled()
	w.allNodesReport()
	old := w.view()

	serial, _, err := w.Secrets.RotateAuthority(t.Context(), "admin/ana", false)
	must.Do(t, err)
	w.reportsRevision(slow, old.Revision)
	w.reportsRevision(w.firstNode, w.view().Revision)
	w.settled()
	if s := w.view().Keyring.Authorities[serial].State; s != keyring.AuthorityPrepared {
		t.Fatalf("state of the new CA while a node is behind = %s, want prepared", s)
	}

	forced, _, err := w.Secrets.RotateAuthority(t.Context(), "admin/ana", true)
	must.Do(t, err)
	if forced != serial {
		t.Errorf("the forced rotation returned CA %s, want the already prepared CA %s", forced, serial)
	}
	waittest.Eventually(w.t, "the new CA is active", func() bool {
		return w.view().Keyring.Authorities[serial].State == keyring.AuthorityActive
	})
}
