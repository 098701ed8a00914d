package control_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func TestBeforeVoteReturnsLastReportedLogPosition(t *testing.T) {
	t.Parallel()
	w := start(t)
	second := w.joined(w.boot, "ctl-2", "us-east", iapmeshv1.Role_ROLE_CONTROL)
	proxy := w.joined(w.boot, "px-1", "us-east")

	_, err := w.server(callerIs(proxy), nil).BeforeVote(t.Context(), &iapmeshv1.BeforeVoteRequest{})
	wantKind(t, "asked by a proxy", err, fault.Denied, "not a control node")

	for _, n := range []*joiner{second, proxy} { // a log position that a proxy reports is not stored
		w.Reports.Set(n.id(), &iapmeshv1.NodeReport{Revision: state.RevisionProto(w.view().Revision),
			LogReached: 70})
	}
	before := &iapmeshv1.BeforeVoteResponse{}
	waittest.Eventually(w.t, "the leader has stored the control node's log position", func() bool {
		before, err = w.server(callerIs(second), fault.New(fault.Unavailable, "no quorum")).BeforeVote(t.Context(),
			&iapmeshv1.BeforeVoteRequest{LogEnd: 69})
		must.Do(t, err)
		return before.Reached == 70
	})

	if before.Leads {
		t.Error("BeforeVote without a quorum: Leads = true, want false")
	}
	if e, err := w.engine.Get(t.Context(), state.PathLogReach); err != nil ||
		strings.Contains(string(e.Value), proxy.id()) {
		t.Errorf("stored log positions = %q, %v; want no entry for the proxy", e.Value, err)
	}

	plan, err := w.survivor().Plan()
	must.Do(t, err)
	for _, e := range plan.Entries {
		if e.Key == state.PathLogReach {
			t.Error("the rebootstrap plan keeps the old log positions, want them dropped because the new mesh has a new log")
		}
	}
}
