package access

import (
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
)

func TestHeadlineCountsPublicRoutesApart(t *testing.T) {
	t.Parallel()
	ana := []Affected{{Name: "ana", Subject: "okta/ana"}}
	got := summaries([]Effect{
		{Route: "billing", Users: ana}, {Route: "status", Users: ana}, {Route: "status", Anybody: []string{anyone}},
	}, "removes access to %s for %s", "limits access to %s for %s")
	want := []string{"removes access to billing for 1 user", "removes access to status for anyone, without a sign-in"}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestAnExplanationSaysWhoEndedAConnection(t *testing.T) {
	t.Parallel()
	x := &explaining{present: new(present), Explanation: new(Explanation)}
	x.choose([]Record{
		{ID: "login", Record: audit.Record{Kind: audit.KindDecision, Decision: audit.Allow}.With("account", "root")},
		{ID: "end", Record: audit.Record{Kind: audit.KindAdmin}.With("action", "connection.end")},
		{ID: "outcome", Record: audit.Record{Kind: audit.KindOutcome, Reason: "ended by admin/eve: why",
			DecisionID: audit.ID{Node: "n", Seq: 1}}},
	})
	want := []string{"Later, the connection was ended by admin/eve: why"}
	if x.Record.ID != "login" || !slices.Equal(x.Notes, want) {
		t.Errorf("of record %s: %q", x.Record.ID, x.Notes)
	}
}
