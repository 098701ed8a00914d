package control_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/control"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// shutDown reports clean shutdowns, and waits until they are committed. The clock does not advance.
func (w *fixture) shutDown(nodes ...*joiner) {
	w.t.Helper()
	for _, j := range nodes {
		w.Reports.HearAuditLogEnd(j.id(), &iapmeshv1.AuditLogEnd{Run: audit.Run(5).String(), Closed: true})
		waittest.Eventually(w.t, "the shutdown is committed", func() bool { return w.node(j).AuditLogEnd.Closed })
	}
}

func TestCleanShutdownsDoNotPauseLeaveAfterUnderNextLeader(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	stop := w.lead(w.Controller)
	_, nodes := w.fleet("a", 7)
	stopped, withKilled := nodes[:4], nodes[:5]
	w.shutDown(stopped...)

	stop()
	w.configure(func(*control.Config) {})
	w.start()
	w.reportFor(leaveAfter+10*time.Second, withKilled...)
	w.waitLeftByRule(withKilled...)
	if got := w.unconfirmed(w.view().Revision); !slices.Equal(got, []string{"a-04"}) {
		t.Errorf("unconfirmed nodes = %v, want only the killed proxy a-04", got)
	}
}

func TestRolloutSkipsProxyThatShutDownUntilItReportsAgain(t *testing.T) {
	t.Parallel()
	w := start(t)
	_, nodes := w.fleet("a", 2)
	before := w.view().Revision
	w.shutDown(nodes[0])

	at, err := w.revoke(user, "okta/ana", true)
	must.Do(t, err)
	w.allNodesReport(nodes[0])
	if r := w.Rollout(at); !r.AllNodes || r.InForce != 2 || len(r.Unconfirmed) != 1 || r.Unconfirmed[0].Problem != "shut down" {
		t.Errorf("rollout after the shutdown = %v, want in force on 2 nodes, with the stopped proxy unconfirmed as \"shut down\"",
			r)
	}

	w.reportsRevision(nodes[0], before)
	if r := w.Rollout(at); r.AllNodes || len(r.Behind) != 1 || len(r.Unconfirmed) != 0 {
		t.Errorf("rollout after the restart = %v, want the proxy behind and no longer unconfirmed", r)
	}
}

func TestProxiesOfRegionScaledToZeroAreRemovedButStayUnconfirmed(t *testing.T) {
	t.Parallel()
	w := start(t)
	_, nodes := w.fleet("b", 2)
	w.shutDown(nodes...)
	w.reportFor(time.Minute, nodes...)

	status, err := w.Status(t.Context())
	must.Do(t, err)
	down := slices.DeleteFunc(status.Warnings, func(w *iapmeshv1.Warning) bool { return !strings.Contains(w.Text, "is down") })
	if len(down) != 1 || !strings.Contains(down[0].Text, "all its proxies shut down") {
		t.Errorf("node-down warnings = %v, want one that says all proxies of the region shut down", down)
	}

	w.reportFor(time.Minute, nodes...)
	w.waitLeftByRule(nodes...)
	if got := w.Rollout(w.view().Revision).Unconfirmed; len(got) != 2 || got[0].Problem != "shut down" {
		t.Errorf("unconfirmed nodes = %v, want both proxies, because they may have restarted behind a partition", got)
	}
}

// Summaries show only the first names, so a large scale-in must not hide a proxy that may still serve.
func TestProxiesThatMayServeAreListedBeforeStoppedProxies(t *testing.T) {
	t.Parallel()
	w := start(t)
	_, nodes := w.fleet("a", 4)
	stopped, killed := nodes[0], nodes[3]
	w.reportFor(leaveAfter+10*time.Second, killed)
	w.waitLeftByRule(killed)
	w.shutDown(stopped)

	at, err := w.revoke(user, "okta/ana", true)
	must.Do(t, err)

	if got, want := w.unconfirmed(at), []string{"a-03", "a-00"}; !slices.Equal(got, want) {
		t.Errorf("unconfirmed proxies: got %v, want %v", got, want)
	}
}
