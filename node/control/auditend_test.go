package control_test

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/provision"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func (w *fixture) reportsEnd(j *joiner, run audit.Run, size uint64) {
	w.Reports.Set(j.id(), &iapmeshv1.NodeReport{Revision: state.RevisionProto(w.view().Revision),
		AuditLogEnd: &iapmeshv1.AuditLogEnd{Run: run.String(), Size: size, Stored: size}})
}

func (w *fixture) endInStatus(c *control.Controller, j *joiner) *iapmeshv1.AuditLogEnd {
	w.t.Helper()
	status, err := c.Status(w.t.Context())
	must.Do(w.t, err)
	at := slices.IndexFunc(status.Nodes, func(s *iapmeshv1.NodeStatus) bool { return s.Node.Id == j.id() })
	return status.Nodes[at].Node.AuditLogEnd
}

func TestAuditLogEndSurvivesLeaderChange(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	stop := w.lead(w.Controller)
	features := w.view().FeaturesInUse()
	px := w.joined(w.boot, "px", "eu-west")
	joined := w.written(state.NodePath(px.id()))

	for size := range uint64(10) {
		w.reportsEnd(px, 5, size)
		w.clock.advance(time.Second)
	}
	w.settled()
	if got := w.endInStatus(w.Controller, px); got.GetSize() != 9 || w.written(state.NodePath(px.id())) != joined {
		t.Fatalf("for a running node, the status has the log end %v and its record %+v; want size 9 in the status and no write to the record",
			got, w.node(px).AuditLogEnd)
	}

	w.Reports.HearAuditLogEnd(px.id(), &iapmeshv1.AuditLogEnd{Run: audit.Run(5).String(), Size: 12, Closed: true})
	w.clock.advance(time.Minute)
	waittest.Eventually(w.t, "the node's record has the closed end of its log", func() bool { return w.node(px).AuditLogEnd.Closed })

	stop()
	w.configure(func(*control.Config) {})
	w.start()
	if got := w.endInStatus(w.Controller, px); got.GetSize() != 12 || !got.Closed {
		t.Errorf("log end at the next leader = %v, want it closed at 12 records", got)
	}

	// The node runs again, with a release that reports no log end or an invalid one.
	w.Reports.HearAuditLogEnd(px.id(), &iapmeshv1.AuditLogEnd{Run: audit.EndOfLog, Closed: true})
	waittest.Eventually(w.t, "the log end in the node's record is open again", func() bool { return !w.node(px).AuditLogEnd.Closed })
	if got := w.node(px).AuditLogEnd; got.Size != 12 {
		t.Errorf("log end in the node's record = %+v, want size 12", got)
	}

	w.reportsEnd(px, 6, 3)
	must.Do(t, errOf2(w.Provision.RemoveNode(t.Context(), &iapmeshv1.RemoveNodeRequest{Node: "px"})))
	if got := w.node(px).AuditLogEnd; got.Size != 3 || got.Closed {
		t.Errorf("log end after the node's removal = %+v, want it open at size 3", got)
	}
	if used := w.view().FeaturesInUse(); !slices.Equal(used, features) {
		t.Errorf("features in use = %v, want them unchanged: %v", used, features)
	}
}

func TestCloseAuditLogRejectsActiveNodeOrEarlierEndPosition(t *testing.T) {
	t.Parallel()
	w := start(t)
	px := w.joined(w.boot, "px", "eu-west")
	w.reportsEnd(px, 5, 20)
	closeAt := func(run audit.Run, size uint64) error {
		return w.Provision.CloseAuditLog(t.Context(), px.id(),
			&iapmeshv1.AuditLogEnd{Run: run.String(), Size: size, Closed: true})
	}

	wantKind(t, "an active node", closeAt(5, 30), fault.Conflict, "has not left")
	must.Do(t, errOf2(w.Provision.RemoveNode(t.Context(), &iapmeshv1.RemoveNodeRequest{Node: "px"})))
	wantKind(t, "fewer records", closeAt(5, 19), fault.Conflict, "a later end")
	wantKind(t, "an earlier run", closeAt(4, 99), fault.Conflict, "a later end")
	wantKind(t, "no run", w.Provision.CloseAuditLog(t.Context(), px.id(), &iapmeshv1.AuditLogEnd{Closed: true}),
		fault.Invalid, "invalid audit log end")
	if got := w.node(px).AuditLogEnd; got.Closed || got.Size != 20 {
		t.Fatalf("log end after the rejected calls = %+v, want it open at size 20", got)
	}

	must.Do(t, closeAt(5, 30))
	must.Do(t, closeAt(5, 30))
	w.settled()
	if got := w.node(px).AuditLogEnd; !got.Closed || got.Size != 30 {
		t.Errorf("log end in the node's record = %+v, want it closed at size 30", got)
	}
	if got := w.auditLog.with(audit.KindAdmin, "records", "30"); len(got) != 1 {
		t.Errorf("audit records of closing the log = %v, want exactly one", got)
	}

	var err error
	for size := uint64(31); err == nil && size < 100; size++ {
		err = closeAt(5, size)
	}
	wantKind(t, "again and again", err, fault.Unavailable, "too often")

	must.Do(t, errOf3(w.Provision.Revoke(t.Context(), "admin/ana",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: px.id()})))
	wantKind(t, "a revoked node", closeAt(6, 1), fault.Conflict, "has not left")
}

func TestDeletedNodeCannotLowerReportedAuditLogSize(t *testing.T) {
	t.Parallel()
	w := start(t)
	px := w.joined(w.boot, "px", "eu-west")
	run := audit.Run(5).String()
	w.Reports.HearAuditLogEnd(px.id(), &iapmeshv1.AuditLogEnd{Run: run, Size: 20, Stored: 18})
	must.Do(t, errOf2(w.Provision.RemoveNode(t.Context(), &iapmeshv1.RemoveNodeRequest{Node: "px"})))
	closeAt := func(end *iapmeshv1.AuditLogEnd) error {
		return w.Provision.CloseAuditLog(t.Context(), px.id(), end)
	}

	must.Do(t, closeAt(&iapmeshv1.AuditLogEnd{Run: run, Size: 25, Stored: 3, Closed: true}))
	wantKind(t, "a shorter log", closeAt(&iapmeshv1.AuditLogEnd{Run: run, Size: 22, Closed: true}),
		fault.Conflict, "a later end")
	wantKind(t, "an open log", closeAt(&iapmeshv1.AuditLogEnd{Run: run, Size: 26}), fault.Invalid, "invalid")
	must.Do(t, closeAt(&iapmeshv1.AuditLogEnd{Run: run, Size: 25, Closed: true}))

	w.settled()
	if got := w.node(px).AuditLogEnd; !got.Closed || got.Size != 25 || got.Stored != 18 {
		t.Errorf("the recorded end is %+v, want it closed at 25 records, of which 18 are stored", got)
	}
}

func TestClosingAuditLogRemovesProxyFromUnconfirmedList(t *testing.T) {
	t.Parallel()
	c := startChurn(t)
	c.proxy("us")
	gone := c.proxy("us")

	left := *c.node(c.leave(gone))
	left.Reason, left.UnconfirmedUntil = keyring.ReasonLeaveAfter, c.clock.now().Add(keyring.LeftAfter)
	c.write(state.PutNode(&left))
	c.awaitFormer(gone)

	must.Do(t, c.Provision.CloseAuditLog(t.Context(), gone.id(),
		&iapmeshv1.AuditLogEnd{Run: audit.Run(5).String(), Size: 3, Closed: true}))
	c.awaitFormer(gone)
	if n := c.view().Keyring.Former[gone.id()]; !n.AuditLogEnd.Closed || len(c.unconfirmed(c.view().Revision)) > 0 {
		t.Errorf("record of the former node = %+v, want its log closed and no unconfirmed nodes", n)
	}
}

// withAggregators starts a leader with two aggregators, whose key lets a new node replace them after a
// minute.
func withAggregators(
	t *testing.T, check func(context.Context, provision.Departure) error,
) (w *fixture, key keyring.ProvisioningSecret, agg []*joiner) {
	t.Helper()
	w = newFixture(t)
	w.configure(func(c *control.Config) { c.CheckCopies = check })
	w.start()
	w.runs(w.firstNode, feature.All().Names())

	key = w.issue(func(r *iapmeshv1.IssueKeyRequest) {
		r.Grants, r.ReplaceAfter = []iapmeshv1.Role{iapmeshv1.Role_ROLE_AGGREGATOR}, durationpb.New(time.Minute)
	})
	for _, name := range []string{"agg-1", "agg-2"} {
		j := newAggregator(t, key, name)
		must.Do(t, errOf2(w.Provision.Join(t.Context(), j.attempt())))
		must.Do(t, errOf2(w.Provision.Confirm(t.Context(), j.id())))
		agg = append(agg, j)
	}
	return w, key, agg
}

func newAggregator(t *testing.T, key keyring.ProvisioningSecret, name string) *joiner {
	t.Helper()
	j := newJoiner(t, key, name, "eu-west", iapmeshv1.Role_ROLE_AGGREGATOR)
	j.body.Features = feature.All().Names()
	return j
}

func TestOnlyGracefulAggregatorDepartureRequiresLogCopy(t *testing.T) {
	t.Parallel()
	denied := func(to keyring.NodeState) func(*fixture, keyring.ProvisioningSecret, string) error {
		return func(w *fixture, _ keyring.ProvisioningSecret, id string) error {
			d := &keyring.Denial{Kind: keyring.DenyNode, Value: id, State: string(to), Reason: "test"}
			return w.Provision.Deny(w.t.Context(), "admin/ana", d, nil)
		}
	}
	remove := func(accept bool) func(*fixture, keyring.ProvisioningSecret, string) error {
		return func(w *fixture, _ keyring.ProvisioningSecret, id string) error {
			return errOf2(w.Provision.RemoveNode(w.t.Context(), &iapmeshv1.RemoveNodeRequest{Node: id, AcceptLoss: accept}))
		}
	}
	for name, tc := range map[string]struct {
		do   func(w *fixture, key keyring.ProvisioningSecret, id string) error
		want keyring.NodeState
	}{
		"delete node": {remove(false), keyring.NodeActive},
		"leave": {func(w *fixture, _ keyring.ProvisioningSecret, id string) error {
			return errOf2(w.Provision.Leave(w.t.Context(), id))
		}, keyring.NodeActive},
		"a join with its name": {func(w *fixture, key keyring.ProvisioningSecret, _ string) error {
			w.clock.advance(2 * time.Minute)
			return errOf2(w.Provision.Join(w.t.Context(), newAggregator(t, key, "agg-1").attempt()))
		}, keyring.NodeActive},
		"an accepted loss":               {remove(true), keyring.NodeLeft},
		"a removal that the mesh forgot": {denied(keyring.NodeLeft), keyring.NodeLeft},
		"quarantine":                     {denied(keyring.NodeQuarantined), keyring.NodeQuarantined},
		"revocation":                     {denied(""), keyring.NodeRevoked},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w, key, agg := withAggregators(t, func(context.Context, provision.Departure) error {
				return fault.New(fault.Denied, "the only copy")
			})

			w.clock.advance(keyring.LiveWithin / 2)
			if err := tc.do(w, key, agg[0].id()); tc.want == keyring.NodeActive {
				wantKind(t, name, err, fault.Denied, "the only copy")
			} else {
				must.Do(t, err)
			}

			if got := w.node(agg[0]).State; got != tc.want {
				t.Errorf("aggregator state = %s, want %v", got, tc.want)
			}
			removed := w.auditLog.with(audit.KindAdmin, "action", "node.remove")
			if accepted := len(removed) > 0 && strings.Contains(removed[0].Detail["reason"], "is accepted"); accepted !=
				(name == "an accepted loss") {
				t.Errorf("node.remove records = %v, want an accepted loss mentioned only if the loss was accepted", removed)
			}
		})
	}
}

func TestConcurrentlyLeavingAggregatorsCannotRelyOnEachOther(t *testing.T) {
	t.Parallel()
	var meanwhile func(provision.Departure) error
	w, _, agg := withAggregators(t, func(_ context.Context, d provision.Departure) error { return meanwhile(d) })
	meanwhile = func(d provision.Departure) error {
		if d.Leaving == agg[1].id() {
			return nil
		}
		return errOf2(w.Provision.Leave(t.Context(), agg[1].id()))
	}

	wantKind(t, "a new leader", errOf2(w.Provision.Leave(t.Context(), agg[0].id())), fault.Unavailable, "was just elected")
	w.clock.advance(keyring.LiveWithin / 2)
	wantKind(t, "the second", errOf2(w.Provision.Leave(t.Context(), agg[0].id())), fault.Unavailable, "aggregators changed")
	if first, other := w.node(agg[0]).State, w.node(agg[1]).State; first != keyring.NodeActive || other != keyring.NodeLeft {
		t.Errorf("aggregator states = %s and %s, want active and left", first, other)
	}
}
