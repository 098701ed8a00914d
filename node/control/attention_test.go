package control_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func TestStatusWarnsAboutKeyRotationsAndRestores(t *testing.T) {
	t.Parallel()
	w := start(t)
	wantWarnings := func(what string, want ...string) {
		t.Helper()
		status, err := w.Status(t.Context())
		must.Do(t, err)
		var got []string
		for _, a := range status.Warnings {
			got = append(got, a.Text+" ("+a.Command+")")
		}
		ok := len(got) == len(want)
		for i := range min(len(got), len(want)) {
			ok = ok && strings.Contains(got[i], want[i])
		}
		if !ok {
			t.Errorf("%s: status warnings = %q, want %q", what, got, want)
		}
	}

	wantWarnings("a quiet mesh")
	scheduled := w.issue(func(r *iapmeshv1.IssueKeyRequest) {
		r.RotateEvery, r.Rotator, r.Ttl = durationpb.New(time.Hour), w.firstNode.id(),
			durationpb.New(90*24*time.Hour)
	})
	w.clock.advance(time.Hour + keyring.OverdueAfter)
	wantWarnings("due, and not for long")
	w.clock.advance(time.Second)
	overdue := "(" + scheduled.ID() + ") is overdue: node founder should have rotated it at "
	wantWarnings("overdue", overdue)

	// The warning includes the rotator's error. Errors reported by other nodes are ignored.
	proxy := w.joined(w.boot, "px", "eu-west")
	reportRotationFailure := func(by, key, text string) {
		w.Reports.Set(by, &iapmeshv1.NodeReport{FailingRotations: []*iapmeshv1.FailingRotation{
			{KeyId: strings.Repeat("k", 1000)}, {KeyId: key, Error: text}}})
	}
	reportRotationFailure(proxy.id(), scheduled.ID(), "a lie")
	wantWarnings("overdue, and another complains", overdue)
	reportRotationFailure(w.firstNode.id(), scheduled.ID(), "store: "+strings.Repeat("disk full, ", 100))
	wantWarnings("overdue, with why", overdue)
	status, err := w.Status(t.Context())
	must.Do(t, err)
	if text := status.Warnings[0].Text; !strings.Contains(text, "Z: store: disk full") ||
		len(text) > 500 {
		t.Errorf("warning has %d bytes, want at most 500, including the rotator's error: %s", len(text), text)
	}

	failing := w.issue(func(r *iapmeshv1.IssueKeyRequest) {
		r.RotateEvery, r.Rotator, r.Ttl = durationpb.New(time.Hour), w.firstNode.id(),
			durationpb.New(90*24*time.Hour)
	})
	reportRotationFailure(w.firstNode.id(), failing.ID(), "store: exit status 1")
	wantWarnings("one that is not due for long", "node founder cannot rotate key", overdue)

	w.allNodesReport()
	_, _, _, err = w.Provision.RevokeKey(t.Context(), "admin/ana", revokeKey(failing.ID()))
	must.Do(t, err)
	wantWarnings("nothing fails any more", overdue)

	saved := w.saved()
	serial, _, err := w.Secrets.RotateAuthority(t.Context(), "admin/ana", false)
	must.Do(t, err)
	wantWarnings("a CA that is being replaced is no warning", overdue)
	_, _, err = w.Restores.Restore(t.Context(), "admin/ana", w.signed(saved))
	must.Do(t, err)
	wantWarnings("restored: the key is held back", "restored under epoch 2", "has not confirmed it and may still be serving")

	w.confirm()
	wantWarnings("confirmed", overdue)
	_, _, _, err = w.Provision.RevokeKey(t.Context(), "admin/ana", revokeKey(scheduled.ID()))
	must.Do(t, err)
	waittest.Eventually(w.t, "the new CA is active, after all nodes have acknowledged it", func() bool {
		w.clock.advance(time.Second)
		w.allNodesReport()
		return w.view().Keyring.Authorities[serial].State == keyring.AuthorityActive
	})
	wantWarnings("all is done")
}

func TestStatusNamesAggregatorsThatRejectRecords(t *testing.T) {
	t.Parallel()
	w := start(t)
	key := w.issue(
		func(r *iapmeshv1.IssueKeyRequest) { r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_AGGREGATOR} })
	agg := w.joined(key, "agg", "eu-west", iapmeshv1.Role_ROLE_AGGREGATOR)
	fills := w.joined(w.boot, "px-1", "eu-west")
	other := w.joined(w.boot, "px-2", "eu-west")

	failing := []*iapmeshv1.FailingAggregator{{NodeId: "n-unknown"},
		{NodeId: agg.id(), Error: "no space left" + strings.Repeat("!", 1000)}}
	w.Reports.Set(fills.id(), &iapmeshv1.NodeReport{AuditLagMs: 31_000, AuditFullness: 0.25,
		FailingAggregators: failing})
	w.Reports.Set(other.id(), &iapmeshv1.NodeReport{AuditLagMs: 29_000, AuditFullness: 0.5,
		FailingAggregators: failing})

	status, err := w.Status(t.Context())
	must.Do(t, err)
	said := map[string]string{}
	for _, a := range status.Warnings {
		said[a.Subject] = a.Text
	}
	if text := said[agg.id()]; len(said) != 2 || len(text) > 500 || !strings.HasPrefix(text,
		"aggregator agg is not accepting audit records from px-1 (2 nodes in total): no space left") {
		t.Errorf("the aggregator's warning has %d bytes and there are %d warnings, want at most 500 bytes, naming px-1 and the error, and 2 warnings: %q",
			len(text), len(said), said)
	}
	if text := said[fills.id()]; !strings.Contains(text, "from 1 node; the log on px-1 is 25% full") {
		t.Errorf("warning for px-1 = %q, want it to say that 1 node lags and its log is 25%% full", text)
	}
}

func TestRestartedAggregatorIsReportedOnlyAfterNodesHaveRetried(t *testing.T) {
	t.Parallel()
	w := start(t)
	key := w.issue(
		func(r *iapmeshv1.IssueKeyRequest) { r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_AGGREGATOR} })
	agg := w.joined(key, "agg", "eu-west", iapmeshv1.Role_ROLE_AGGREGATOR)
	proxy := w.joined(w.boot, "px-1", "eu-west")
	w.allNodesReport()

	failure := &iapmeshv1.FailingAggregator{NodeId: agg.id(), Error: "tls: bad certificate",
		Since: state.Stamp(w.Now())}
	warns := func() bool {
		failing := []*iapmeshv1.FailingAggregator{failure}
		w.Reports.Set(proxy.id(), &iapmeshv1.NodeReport{FailingAggregators: failing})
		status, err := w.Status(t.Context())
		must.Do(t, err)
		return slices.ContainsFunc(status.Warnings,
			func(a *iapmeshv1.Warning) bool { return a.Code == diag.WarnAuditAggregator })
	}

	w.pass(30*time.Second, agg)
	if !warns() {
		t.Error("the status has no warning while the aggregator is down, want one")
	}

	w.allNodesReport()
	for seconds := 0; seconds <= 60; seconds += 5 {
		if got, want := warns(), seconds >= 45; got != want {
			t.Errorf("%d s after the aggregator returned: warning = %t, want %t", seconds, got, want)
		}
		w.pass(5 * time.Second)
	}
}

func TestStatusNamesFailingUpstreams(t *testing.T) {
	t.Parallel()
	w := start(t)
	failing := &iapmeshv1.NodeReport{FailingUpstreams: []*iapmeshv1.FailingUpstream{{Route: "shop",
		Upstream: "http://10.0.0.7:8080", Error: "connection refused" + strings.Repeat("!", 1000)}}}
	for _, name := range []string{"px-1", "px-2"} {
		w.Reports.Set(w.joined(w.boot, name, "eu-west").id(), proto.CloneOf(failing))
	}

	status, err := w.Status(t.Context())
	must.Do(t, err)
	if len(status.Warnings) != 1 || len(status.Warnings[0].Text) > 500 || !strings.HasPrefix(status.Warnings[0].Text,
		"upstream http://10.0.0.7:8080 of route shop does not answer px-1 (2 nodes in total): connection refused") {
		t.Errorf("warnings = %v, want one of at most 500 bytes that names the upstream, the route and px-1, and counts 2 nodes",
			status.Warnings)
	}
}
