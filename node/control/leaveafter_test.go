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
	"github.com/iapmesh/iapmesh/internal/testkit/must"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const leaveAfter = 2 * time.Minute

// fleet joins count proxies in region, using a key that has leave_after set.
func (w *world) fleet(region string, count int) (key keyring.ProvisioningSecret, nodes []*joiner) {
	key = w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.LeaveAfter = durationpb.New(leaveAfter) })
	for i := range count {
		nodes = append(nodes, w.joined(key, fmt.Sprintf("%s-%02d", region, i), region))
	}
	w.allNodesReport()
	return key, nodes
}

func (w *world) leaveByRule(nodes ...*joiner) {
	w.t.Helper()
	w.eventually("the nodes have left because of leave_after", func() bool {
		return !slices.ContainsFunc(nodes, func(j *joiner) bool { return !w.node(j).LeftByRule() })
	})
}

func (w *world) stay(when string, nodes ...*joiner) {
	w.t.Helper()
	w.settled()
	for _, j := range nodes {
		if n := w.node(j); !n.Trusted() {
			w.t.Fatalf("%s: node %s is %s, want it still trusted", when, n.Name, n.State)
		}
	}
}

func (w *world) unconfirmed(at revision.Revision) (names []string) {
	for _, n := range w.Rollout(at).Unconfirmed {
		names = append(names, n.Name)
	}
	return names
}

func TestSilentProxiesLeaveByTheRuleOfTheirRotatedKey(t *testing.T) {
	t.Parallel()
	w := start(t)
	key, nodes := w.fleet("a", 5)
	gone := nodes[:2]

	next, err := keyring.GenerateKey(w.pin, nil)
	must.Do(t, err)
	_, _, _, err = w.Provision.RotateKey(t.Context(), "admin/ana",
		&iapmeshv1.RotateKeyRequest{Key: key.ID(), SuccessorPublicKey: next.PublicKey()})
	must.Do(t, err)
	w.eventually("the node is bound to the successor key", func() bool { return w.node(gone[0]).BoundKey == next.ID() })

	w.reportFor(leaveAfter-time.Second, gone...)
	w.stay("a second before", nodes...)
	w.reportFor(time.Second, gone...)
	w.leaveByRule(gone...)
	w.stay("those that report", nodes[2:]...)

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

func TestNoPartitionLeaderOrClockRemovesProxies(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.clock.jump(0)
	stop := w.lead(w.Controller)
	_, near := w.fleet("a", 4)
	_, far := w.fleet("b", 2)
	all := slices.Concat(near, far)

	w.reportFor(2*leaveAfter, far...)
	w.stay("a region is cut off", all...)
	w.reportFor(30*time.Second, far[1])
	w.stay("one node of it is back", all...)

	w.reportFor(time.Minute)
	w.reportFor(2*leaveAfter, all[1:]...)
	w.stay("the leader is cut off with one proxy", all...)
	w.reportFor(30*time.Second, near[1])
	w.stay("all but one are back", all...)

	w.reportFor(time.Minute)
	w.clock.advance(2 * leaveAfter)
	w.allNodesReport(near[1])
	w.stay("the leader was stopped", all...)

	w.reportFor(time.Minute)
	w.reportFor(leaveAfter-10*time.Second, near[1])
	w.clock.jump(time.Hour)
	w.stay("its clock has jumped", all...)
	w.clock.jump(-time.Hour)

	stop()
	w.configure(func(*control.Config) {})
	w.start()
	w.reportFor(leaveAfter-10*time.Second, near[1])
	w.stay("another node leads", all...)
	w.reportFor(10*time.Second, near[1])
	w.leaveByRule(near[1])
}

func TestAProxyThatLeftByRuleIsUnconfirmedWhileItMayServe(t *testing.T) {
	t.Parallel()
	w := start(t)
	key, nodes := w.fleet("a", 9)
	gone := nodes[:4]
	returns, removed, stopped := gone[1], gone[2], gone[3]
	before := w.view().Revision
	w.allNodesReport()

	w.Reports.HearAuditLogEnd(stopped.id(), &iapmeshv1.AuditLogEnd{Run: audit.Run(5).String(), Closed: true})
	w.reportFor(leaveAfter, gone...)
	w.leaveByRule(gone...)

	at, err := w.revoke(user, "okta/ana", true)
	must.Do(t, err)
	w.allNodesReport()
	must.Do(t, <-w.watch(at, true))

	want := func(when string, at revision.Revision, names ...string) {
		t.Helper()
		if got := w.unconfirmed(at); !slices.Equal(got, names) {
			t.Errorf("%s: unconfirmed nodes = %v, want %v", when, got, names)
		}
	}

	want("a change that they had", before)
	want("at first", at, "a-00", "a-01", "a-02")

	rejoin := func(name string, signer ed25519.PrivateKey) {
		j := newJoiner(t, key, name, "a")
		j.body.FormerNode, j.body.FormerSignature = returns.id(), ed25519.Sign(signer, keyring.RejoinMessage(j.id()))
		must.Do(t, second(w.Provision.Join(t.Context(), j.attempt())))
	}

	rejoin("other", newKey(t))
	want("without a proof", at, "a-00", "a-01", "a-02")
	rejoin("a-01", returns.node)
	want("one has joined anew", at, "a-00", "a-02")

	must.Do(t, second(w.Provision.RemoveNode(t.Context(), &iapmeshv1.RemoveNodeRequest{Node: removed.id()})))
	want("an administrator has removed one", at, "a-00")
	w.clock.advance(keyring.LeftAfter)
	want("a week later", at)
}

func TestASummaryNamesTwentyNodesAndIsNotSentForEachReport(t *testing.T) {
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
		w.says(j, at)
		w.Rollout(at) // gives the watcher time to run
	}
	must.Do(t, <-done)
	if most := 1 + int(time.Since(began)/(time.Second/5)); len(sent) > most {
		t.Errorf("the watch sent %d further summaries, want at most %d", len(sent), most)
	}
}

func TestMaxStalenessEndsTheDoubtAboutAProxy(t *testing.T) {
	t.Parallel()
	w := start(t)
	_, nodes := w.fleet("a", 4)
	current, outdated := nodes[0], nodes[1]
	w.applies(zones("inner") + app + "max_staleness: 1h\n")
	w.allNodesReport(outdated)
	w.reportFor(leaveAfter, current, outdated)

	// outdated fell silent first. If it left alone, the next dismissal waits until the clock has advanced.
	w.leaveByRule(outdated)
	w.reportFor(10*time.Second, current)
	w.leaveByRule(current)

	at := w.view().Revision
	if got := w.unconfirmed(at); len(got) != 2 {
		t.Errorf("unconfirmed nodes before max_staleness has passed = %v, want both proxies", got)
	}
	w.clock.advance(time.Hour)
	if got := w.unconfirmed(at); !slices.Equal(got, []string{"a-01"}) {
		t.Errorf("unconfirmed nodes after max_staleness = %v, want only a-01, which has an outdated configuration", got)
	}
}

func TestAProxyThatWillLeaveByRuleCausesNoWarning(t *testing.T) {
	t.Parallel()
	w := start(t)
	_, near := w.fleet("a", 3)
	_, far := w.fleet("b", 1)

	want := func(when string, nodes ...*joiner) {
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
	want("only the one whose region is down", far[0])

	w.reportFor(leaveAfter, silent...)
	want("most of the mesh, which stays", silent...)
}
