package control_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/node/internal/signin/offline"
)

func TestControlNodeDowngradeInvalidatesOfflineSignInTracking(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	defer w.lead(w.Controller)()
	confirmNow := func() offline.Binding { return offline.Binding{Revision: w.view().Revision.Exact()} }

	w.runs(w.firstNode, feature.All().Names())
	before := confirmNow()
	if !offline.Tracked(w.view(), before) {
		t.Fatal("a sign-in is not tracked although all control nodes write cutoffs, want it tracked")
	}

	w.runs(w.firstNode, feature.All().Of("0.4"))
	during := confirmNow()
	if offline.Tracked(w.view(), before) || offline.Tracked(w.view(), during) {
		t.Error("a sign-in is tracked while a node of release 0.4 can become the leader, want it untracked")
	}

	w.runs(w.firstNode, feature.All().Names())
	if offline.Tracked(w.view(), before) || offline.Tracked(w.view(), during) {
		t.Error("the upgrade has revived a sign-in that a leader of 0.4 may have ended")
	}
	if !offline.Tracked(w.view(), confirmNow()) {
		t.Error("a confirmation after the upgrade is not tracked")
	}
}
