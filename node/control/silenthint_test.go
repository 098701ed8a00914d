package control_test

import (
	"slices"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// reportFor advances the clock by d while all nodes, except those in without, report continuously.
func (w *fixture) reportFor(d time.Duration, without ...*joiner) {
	for ; d > 0; d -= keyring.LiveWithin / 3 {
		w.clock.advance(min(d, keyring.LiveWithin/3))
		w.allNodesReport(without...)
	}
}

func TestSilentNodesAreMarkedInOneCommit(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	stop := w.lead(w.Controller)
	features := w.view().FeaturesInUse()
	first, next, runs := w.joined(w.boot, "a", "eu"), w.joined(w.boot, "b", "eu"), w.joined(w.boot, "c", "eu")

	w.reportFor(5*time.Second, first)
	w.reportFor(keyring.SilentAfter-6*time.Second, first, next)
	w.settled()
	if w.node(first).Silent || w.node(next).Silent {
		t.Fatal("a node is marked silent before SilentAfter has passed")
	}

	w.reportFor(time.Second, first, next)
	waittest.Eventually(w.t, "both nodes are marked silent", func() bool { return w.node(first).Silent && w.node(next).Silent })
	if w.written(state.NodePath(first.id())) != w.written(state.NodePath(next.id())) || w.node(runs).Silent {
		t.Errorf("want both silent nodes marked in one commit, and the reporting node not marked; the reporting node is %+v",
			w.node(runs))
	}

	stop()
	w.configure(func(*control.Config) {})
	w.start()
	w.allNodesReport(first, runs)
	waittest.Eventually(w.t, "the node that reports again is no longer marked silent", func() bool { return !w.node(next).Silent })
	w.settled()
	if !w.node(first).Silent || w.node(runs).Silent {
		t.Error("the new leader changed the silent flag of a node that has not reported to it")
	}
	if used := w.view().FeaturesInUse(); !slices.Equal(used, features) {
		t.Errorf("features in use = %v, want %v", used, features)
	}
}
