package control_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestReportedMissingCommitRaisesWarningOnce(t *testing.T) {
	t.Parallel()
	w := start(t)
	proxy := w.joined(w.boot, "px", "eu-west", iapmeshv1.Role_ROLE_PROXY).id()
	began, err := w.Inherited(t.Context())
	must.Do(t, err)

	warnsOf := func(serves, replaced revision.Revision) bool {
		w.Reports.Set(proxy,
			&iapmeshv1.NodeReport{Revision: state.RevisionProto(serves), Replaced: state.RevisionProto(replaced)})
		w.settled()
		lost, err := w.LostCommits(t.Context())
		must.Do(t, err)
		return lost != nil
	}

	now := w.view().Revision
	if warnsOf(now, began.Revision) || warnsOf(revision.Revision{Epoch: now.Epoch + 1, Index: 1}, now) {
		t.Fatal("got a lost-commits warning for commits that the leader has, or for another epoch; want none")
	}

	ahead := revision.Revision{Epoch: now.Epoch, Index: now.Index + 1000} // as with etcd: no term
	if !warnsOf(ahead, revision.Revision{}) || len(w.auditLog.with(audit.KindAdmin, "action", "history.missing")) == 0 {
		t.Fatal("the warning or the audit record is missing for a revision that the leader does not have")
	}

	must.Do(t, errOf2(w.SettleLostCommits(t.Context(), nil)))
	if got := w.auditLog.with(audit.KindAdmin, "action", "history.settle"); len(got) != 1 || got[0].Detail["after"] != "" {
		t.Errorf("history.settle audit records = %+v, want one without \"after\", so that later leaders keep searching",
			got)
	}
	if ahead.Index++; warnsOf(ahead, ahead) {
		t.Error("the node's report raised the warning again after it was settled")
	}
}
