package collect_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
)

// A compromised proxy writes records in the name of others and with arbitrary dates. The aggregator stores
// all of them, because one proof covers the whole log, but readers must not be deceived.
func TestForgedRecordsFromProxyAreStoredButFlagged(t *testing.T) {
	t.Parallel()
	registry := prometheus.NewRegistry()
	a, err := collect.Open(collect.Config{
		Dir: t.TempDir(), Mesh: "m", Node: "agg", Signer: audit.SignWith(key("agg")), NodeKey: public,
		Registerer: registry,
		Peer:       func(context.Context) (string, error) { return "n1", nil },
		Writer: func(node string) *audit.Writer {
			return &audit.Writer{Node: node, Region: "eu", ProvisioningKey: "k1", Proxy: true}
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	defer a.Close()

	now := time.Now().UTC()
	var bodies []string
	for _, r := range []audit.Record{
		{Kind: audit.KindDecision, Time: now, RequestID: "honest", Node: "n1", Region: "eu",
			Actor: audit.Actor{Subject: "okta/1"}},
		{Kind: audit.KindAdmin, Time: now, RequestID: "admin", Actor: audit.Actor{Subject: "admin/ana"},
			Detail: map[string]string{"action": "key.issue"}},
		{Kind: audit.KindDecision, Time: now, RequestID: "other", Node: "n2", Region: "us"},
		{Kind: audit.KindDecision, Time: now.AddDate(7000, 0, 0), RequestID: "future"},
		{Kind: audit.KindDecision, Time: now, RequestID: "last"},
	} {
		bodies = append(bodies, string(r.AppendJSON(nil)))
	}
	bodies = append(bodies,
		`{"kind":"decision","time":"2026-01-01T00:00:00Z","request_id":"twice","node":"n1","NODE":"n2"}`,
		"not a record")

	h := newHandmadeLog("n1", bodies...)
	if _, answers, err := shipMessages(a, "n1", h.framesMessage(), h.checkpointMessage(t, "n1")); len(answers) != 1 ||
		answers[0].GetAck().GetNextSeq() != uint64(len(bodies)) {
		t.Fatalf("shipping: replies %v, error %v; want all records acknowledged, or else a healthy node could get stuck",
			answers, err)
	}

	read := func(f collect.Filter) map[string]audit.Record {
		out := map[string]audit.Record{}
		for e, err := range a.Records(t.Context(), f) {
			if err != nil {
				t.Fatal(err)
			}
			if e.Record.Node != "n1" || e.Record.Region != "eu" {
				t.Errorf("record %s is attributed to node %s in region %s, want n1 in eu",
					e.Record.RequestID, e.Record.Node, e.Record.Region)
			}
			out[e.Record.RequestID] = e.Record
		}
		return out
	}

	all := read(collect.Filter{})
	for id, want := range map[string]audit.Kind{
		"honest": audit.KindDecision, "admin": audit.KindForged, "other": audit.KindForged,
		"future": audit.KindDecision,
		"last":   audit.KindDecision, "twice": audit.KindForged,
	} {
		if got := all[id].Kind; got != want {
			t.Errorf("kind of record %s = %q, want %q", id, got, want)
		}
	}
	if at := all["future"].Time; at.Before(now.Add(-time.Minute)) || at.After(time.Now().Add(time.Minute)) ||
		!strings.HasPrefix(all["future"].Detail["node_time"], "90") {
		t.Errorf("record dated 7000 years ahead = %+v, want the time of storage, with the claimed time in node_time",
			all["future"])
	}

	if got := read(collect.Filter{Kind: audit.KindAdmin}); len(got) != 0 {
		t.Errorf("admin records from a proxy = %v, want none", got)
	}
	if got := read(collect.Filter{Kind: audit.KindForged}); len(got) != 3 {
		t.Errorf("forged records = %v, want 3", got)
	}
	if got := read(collect.Filter{From: now.Add(-time.Minute), To: now.Add(time.Hour)}); len(got) != 5 {
		t.Errorf("records of the last minute = %v, want 5", got)
	}

	if err := testutil.GatherAndCompare(registry, strings.NewReader(`
# HELP iapmesh_audit_aggregator_forged_total Records that their node was not authorized to write. They are stored as evidence but never trusted.
# TYPE iapmesh_audit_aggregator_forged_total counter
iapmesh_audit_aggregator_forged_total 4
`), "iapmesh_audit_aggregator_forged_total"); err != nil {
		t.Error(err)
	}
}
