package control_test

import (
	"crypto/ed25519"
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const leaveAfter = 2 * time.Minute

// fleet joins count proxies in region, using a key that has leave_after set.
func (w *fixture) fleet(region string, count int) (key keyring.ProvisioningSecret, nodes []*joiner) {
	key = w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.LeaveAfter = durationpb.New(leaveAfter) })
	for i := range count {
		nodes = append(nodes, w.joined(key, fmt.Sprintf("%s-%02d", region, i), region))
	}
	w.allNodesReport()
	return key, nodes
}

func (w *fixture) waitLeftByRule(nodes ...*joiner) {
	w.t.Helper()
	waittest.Eventually(w.t, "the nodes have left because of leave_after", func() bool {
		return !slices.ContainsFunc(nodes, func(j *joiner) bool { return !w.node(j).LeftByRule() })
	})
}

func (w *fixture) wantStillTrusted(when string, nodes ...*joiner) {
	w.t.Helper()
	w.settled()
	for _, j := range nodes {
		if n := w.node(j); !n.Trusted() {
			w.t.Fatalf("%s: node %s is %s, want it still trusted", when, n.Name, n.State)
		}
	}
}

func (w *fixture) unconfirmed(at revision.Revision) (names []string) {
	for _, n := range w.Rollout(at).Unconfirmed {
		names = append(names, n.Name)
	}
	return names
}

func TestLeaveAfterStillAppliesAfterKeyRotation(t *testing.T) {
	t.Parallel()
	w := start(t)
	key, nodes := w.fleet("a", 5)
	gone := nodes[:2]

	next, err := keyring.GenerateKey(w.pin, nil)
	must.Do(t, err)
	_, _, _, err = w.Provision.RotateKey(t.Context(), "admin/ana",
		&iapmeshv1.RotateKeyRequest{Key: key.ID(), SuccessorPublicKey: next.PublicKey()})
	must.Do(t, err)
	waittest.Eventually(w.t, "the node is bound to the successor key", func() bool { return w.node(gone[0]).BoundKey == next.ID() })

	w.reportFor(leaveAfter-time.Second, gone...)
	w.wantStillTrusted("a second before", nodes...)
	w.reportFor(time.Second, gone...)
	w.waitLeftByRule(gone...)
	w.wantStillTrusted("those that report", nodes[2:]...)

	if w.written(state.NodePath(gone[0].id())) != w.written(state.NodePath(gone[1].id())) {
		t.Error("the two silent proxies left in separate commits, want one commit")
	}
	if w.view().Keyring.ActiveSessionKey(gone[0].id()) != nil {
		t.Error("a proxy that left still has an active session key, want none")
	}
	if got := w.auditLog.with(audit.KindAdmin, "reason", keyring.ReasonLeaveAfter); len(got) != len(gone) {
		t.Errorf("audit records with the leave_after reason = %d, want %d", len(got), len(gone))
	}
}

func TestLeaveAfterIgnoresPartitionsFailoversAndClockJumps(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	w.clock.jump(0)
	stop := w.lead(w.Controller)
	_, near := w.fleet("a", 4)
	_, far := w.fleet("b", 2)
	all := slices.Concat(near, far)

	w.reportFor(2*leaveAfter, far...)
	w.wantStillTrusted("a region is cut off", all...)
	w.reportFor(30*time.Second, far[1])
	w.wantStillTrusted("one node of it is back", all...)

	w.reportFor(time.Minute)
	w.reportFor(2*leaveAfter, all[1:]...)
	w.wantStillTrusted("the leader is cut off with one proxy", all...)
	w.reportFor(30*time.Second, near[1])
	w.wantStillTrusted("all but one are back", all...)

	w.reportFor(time.Minute)
	w.clock.advance(2 * leaveAfter)
	w.allNodesReport(near[1])
	w.wantStillTrusted("the leader was stopped", all...)

	w.reportFor(time.Minute)
	w.reportFor(leaveAfter-10*time.Second, near[1])
	w.clock.jump(time.Hour)
	w.wantStillTrusted("its clock has jumped", all...)
	w.clock.jump(-time.Hour)

	stop()
	w.configure(func(*control.Config) {})
	w.start()
	w.reportFor(leaveAfter-10*time.Second, near[1])
	w.wantStillTrusted("another node leads", all...)
	w.reportFor(10*time.Second, near[1])
	w.waitLeftByRule(near[1])
}

func TestProxyRemovedByLeaveAfterStaysUnconfirmedInRollout(t *testing.T) {
	t.Parallel()
	w := start(t)
	key, nodes := w.fleet("a", 9)
	gone := nodes[:4]
	returns, removed, stopped := gone[1], gone[2], gone[3]
	before := w.view().Revision
	w.allNodesReport()

	w.Reports.HearAuditLogEnd(stopped.id(), &iapmeshv1.AuditLogEnd{Run: audit.Run(5).String(), Closed: true})
	w.reportFor(leaveAfter, gone...)
	w.waitLeftByRule(gone...)

	at, err := w.revoke(user, "okta/ana", true)
	must.Do(t, err)
	w.allNodesReport()
	must.Do(t, <-w.watch(at, true))

	wantUnconfirmed := func(when string, at revision.Revision, names ...string) {
		t.Helper()
		if got := w.unconfirmed(at); !slices.Equal(got, names) {
			t.Errorf("%s: unconfirmed nodes = %v, want %v", when, got, names)
		}
	}

	wantUnconfirmed("a change that they had", before)
	wantUnconfirmed("at first", at, "a-00", "a-01", "a-02")

	rejoin := func(name string, signer ed25519.PrivateKey) {
		j := newJoiner(t, key, name, "a")
		j.body.FormerNode, j.body.FormerSignature = returns.id(), ed25519.Sign(signer, keyring.RejoinMessage(j.id()))
		must.Do(t, errOf2(w.Provision.Join(t.Context(), j.attempt())))
	}

	rejoin("other", newKey(t))
	wantUnconfirmed("without a proof", at, "a-00", "a-01", "a-02")
	rejoin("a-01", returns.node)
	wantUnconfirmed("one has joined anew", at, "a-00", "a-02")

	must.Do(t, errOf2(w.Provision.RemoveNode(t.Context(), &iapmeshv1.RemoveNodeRequest{Node: removed.id()})))
	wantUnconfirmed("an administrator has removed one", at, "a-00")
	w.clock.advance(keyring.LeftAfter)
	wantUnconfirmed("a week later", at)
}

func TestRolloutSummaryIsTruncatedAndRateLimited(t *testing.T) {
	t.Parallel()
	w := start(t)
	_, nodes := w.fleet("a", 22)
	at, err := w.revoke(user, "okta/ana", true)
	must.Do(t, err)

	if r := w.Rollout(at); len(r.Behind) != 23 || r.MoreBehind != 0 {
		t.Errorf("the full rollout lists %d nodes behind and omits %d, want 23 and 0", len(r.Behind), r.MoreBehind)
	}

	sent, done := make(chan *iapmeshv1.Rollout, 10_000), make(chan error)
	began := time.Now()
	go func() {
		req := &iapmeshv1.WatchRolloutRequest{Revision: state.RevisionProto(at), AllNodes: true, Summary: true}
		done <- w.Watch(t.Context(), req, func(r *iapmeshv1.Rollout) error {
			sent <- r
			return nil
		})
	}()
	if r := <-sent; len(r.Behind) != 20 || r.MoreBehind != 3 || r.Behind[0].Name != "a-00" || !r.Behind[0].Awaited {
		t.Errorf("first summary = %v, want 20 nodes listed, starting with the awaited a-00, and 3 omitted", r)
	}

	for _, j := range append(nodes, w.firstNode) {
		w.reportsRevision(j, at)
		w.Rollout(at) // gives the watcher time to run
	}
	must.Do(t, <-done)
	if most := 1 + int(time.Since(began)/(time.Second/5)); len(sent) > most {
		t.Errorf("the watch sent %d further summaries, want at most %d", len(sent), most)
	}
}

func TestMaxStalenessRemovesProxyFromUnconfirmedList(t *testing.T) {
	t.Parallel()
	w := start(t)
	_, nodes := w.fleet("a", 4)
	current, outdated := nodes[0], nodes[1]
	w.applies(zones("inner") + app + "max_staleness: 1h\n")
	w.allNodesReport(outdated)
	w.reportFor(leaveAfter, current, outdated)

	// outdated fell silent first. If it left alone, the next dismissal waits until the clock has advanced.
	w.waitLeftByRule(outdated)
	w.reportFor(10*time.Second, current)
	w.waitLeftByRule(current)

	at := w.view().Revision
	if got := w.unconfirmed(at); len(got) != 2 {
		t.Errorf("unconfirmed nodes before max_staleness has passed = %v, want both proxies", got)
	}
	w.clock.advance(time.Hour)
	if got := w.unconfirmed(at); !slices.Equal(got, []string{"a-01"}) {
		t.Errorf("unconfirmed nodes after max_staleness = %v, want only a-01, which has an outdated configuration", got)
	}
}

func TestNoNodeDownWarningForProxyAboutToLeave(t *testing.T) {
	t.Parallel()
	w := start(t)
	_, near := w.fleet("a", 3)
	_, far := w.fleet("b", 1)

	wantDownWarnings := func(when string, nodes ...*joiner) {
		t.Helper()
		status, err := w.Status(t.Context())
		must.Do(t, err)
		down := slices.DeleteFunc(status.Warnings,
			func(w *iapmeshv1.Warning) bool { return w.Kind != iapmeshv1.WarningKind_WARNING_KIND_NODE_DOWN })
		if len(down) != len(nodes) || slices.ContainsFunc(nodes, func(j *joiner) bool {
			return !slices.ContainsFunc(down, func(w *iapmeshv1.Warning) bool { return w.Subject == j.id() })
		}) {
			t.Errorf("%s: node-down warnings = %v, want exactly one for each of %d nodes", when, down, len(nodes))
		}
	}

	silent := []*joiner{near[0], near[1], far[0]}
	w.reportFor(time.Minute, silent...)
	wantDownWarnings("only the one whose region is down", far[0])

	w.reportFor(leaveAfter, silent...)
	wantDownWarnings("most of the mesh, which stays", silent...)
}
