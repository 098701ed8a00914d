package access

import (
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
)

func TestHeadlineSummarizesPublicRoutesSeparately(t *testing.T) {
	t.Parallel()
	ana := []Affected{{Name: "ana", Subject: "okta/ana"}}
	got := new(comparison).summaries([]Effect{
		{Route: "billing", Users: ana}, {Route: "status", Users: ana}, {Route: "status", Anybody: []string{anyone}},
	}, "removes access to %s for %s", "limits access to %s for %s")
	want := []string{"removes access to billing for 1 user", "removes access to status for anyone, without a sign-in"}
	if !slices.Equal(got, want) {
		t.Errorf("summaries = %q, want %q", got, want)
	}
}

func TestExplanationNamesWhoEndedConnection(t *testing.T) {
	t.Parallel()
	x := &explainer{current: new(meshInfo), Explanation: new(Explanation)}
	x.choose([]Record{
		{ID: "login", Record: audit.Record{Kind: audit.KindDecision, Decision: audit.Allow}.With("account", "root")},
		{ID: "end", Record: audit.Record{Kind: audit.KindAdmin}.With("action", "connection.end")},
		{ID: "outcome", Record: audit.Record{Kind: audit.KindOutcome, Reason: "ended by admin/eve: why",
			DecisionID: audit.ID{Node: "n", Seq: 1}}},
	})

	want := []string{"Later, the connection was ended by admin/eve: why"}
	if x.Record.ID != "login" || !slices.Equal(x.Notes, want) {
		t.Errorf("explained record = %s with notes %q, want the login record with notes %q", x.Record.ID, x.Notes, want)
	}
}

func TestIdleTimeoutIsNotExplainedAsFailure(t *testing.T) {
	t.Parallel()
	const reason = "ended by the idle timeout after 15 minutes of inactivity"
	decision := audit.ID{Node: "near", Seq: 1}

	for node, want := range map[string]string{
		"near": "Later, the connection was " + reason,
		"far":  "far recorded that the connection was " + reason,
	} {
		x := &explainer{current: new(meshInfo), Explanation: &Explanation{Allowed: true}}
		x.choose([]Record{
			{ID: decision.String(), Record: audit.Record{Kind: audit.KindDecision, Decision: audit.Allow, Node: "near"}},
			{ID: "outcome", Record: audit.Record{Kind: audit.KindOutcome, Reason: reason, Node: node,
				DecisionID: audit.ID{Node: node, Seq: 1}}},
		})
		x.headline("a rule allows it")

		if !slices.Equal(x.Notes, []string{want}) || strings.Contains(x.Headline, "failed") {
			t.Errorf("closed by %s: headline %q, notes %q; want no failure in the headline and the note %q",
				node, x.Headline, x.Notes, want)
		}
	}
}
