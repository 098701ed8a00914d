package auditcmd

import (
	"bytes"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestCombinedRecordPrintsAsDecisionAndOutcome(t *testing.T) {
	t.Parallel()
	record := (&audit.Record{
		Kind: audit.KindDecision, Time: time.Date(2026, 12, 1, 9, 0, 0, 0, time.UTC), RequestID: "4f1c", Method: "GET",
		Host: "billing.example.com", Path: "/x", Actor: audit.Actor{Email: "ana@example.com"}, Decision: audit.Allow,
		Region: "eu-west", Node: "n1", Status: 200, BytesOut: 64, DurationMS: 3.25,
	}).AppendJSON(nil)
	const (
		request = "2026-12-01T09:00:00.000Z  decision    allow  ana@example.com  GET billing.example.com/x  "
		result  = "200 in 3.2 ms, 64 bytes out  at n1 (eu-west)\n"
		outcome = "2026-12-01T09:00:00.003Z  outcome     of request 4f1c  " + result
	)

	for name, tc := range map[string]struct {
		query *iapmeshv1.QueryRequest
		want  string
	}{
		"all":       {&iapmeshv1.QueryRequest{}, request + "at n1 (eu-west)\n" + outcome},
		"decisions": {&iapmeshv1.QueryRequest{Kind: "decision"}, request + result},
		"outcomes":  {&iapmeshv1.QueryRequest{Kind: "outcome"}, outcome},
		"of a user": {&iapmeshv1.QueryRequest{User: "ana@example.com"}, request + result},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var out bytes.Buffer
			c := cli.New(nil, &out, nil)
			c.Output = "table"
			p := recordPrinter{c: c, asked: tc.query, name: func(id string) string { return id }, paint: cli.Painter(false)}

			if err := p.print(&iapmeshv1.QueryResponse{Record: record}); err != nil || out.String() != tc.want {
				t.Errorf("print: error %v, output:\n%s\nwant:\n%s", err, out.String(), tc.want)
			}
		})
	}
}

func TestAuditLineShowsCallerRouteSourceAndKeys(t *testing.T) {
	t.Parallel()
	for want, record := range map[string]audit.Record{
		"deny  key/k1  decision=refused  source=10.0.0.7  key=k1  at": {
			Kind: audit.KindJoin, Actor: audit.Actor{Subject: "key/k1"},
			Detail: map[string]string{"decision": "refused", "source": "10.0.0.7"}},
		"allow  service/ci  route=api  source=10.0.0.8  key=k2  node_key=k3  at": {
			Kind: audit.KindDecision, Decision: audit.Allow, Route: "api", SourceIP: "10.0.0.8",
			Actor: audit.Actor{Subject: "service/ci", ProvisioningKey: "k3", MintingProvisioningKey: "k2",
				SigningKID: "k2"}},
		"admin/ana  action=apply  source=10.0.0.9  at": {
			Kind: audit.KindAdmin, SourceIP: "10.0.0.9", Actor: audit.Actor{Subject: "admin/ana"},
			Detail: map[string]string{"action": "apply"}},
		"deny  40 times: invalid_token  source=fd77::/64  at": {
			Kind: audit.KindRefusals, SourceIP: "fd77::/64",
			Refusals: &audit.Span{Count: 40, Reason: "invalid_token"}},
	} {
		p := recordPrinter{name: func(id string) string { return id }, paint: cli.Painter(false)}
		if got := p.line(&record); !strings.Contains(got, want) {
			t.Errorf("printed line = %q, want it to contain %q", got, want)
		}
	}
}

func TestCoverageGapsAreReportedOnceOnStderrAndInCSV(t *testing.T) {
	t.Parallel()
	var out, errs bytes.Buffer
	c := cli.New(nil, &out, &errs)
	c.Output = "csv"
	gaps := coverageGaps{c: c, plan: &auditread.Plan{Gaps: []string{"first"}}}

	for range 2 { // Two aggregators report the same gap.
		gaps.add(&iapmeshv1.SearchCoverage{Gaps: []*iapmeshv1.CoverageGap{{Message: "second"}}})
		if err := gaps.report(); err != nil {
			t.Fatal(err)
		}
	}

	if errs.String() != "warning: first\nwarning: second\n" || strings.Count(out.String(), "\n") != 2 ||
		!strings.Contains(out.String(), ",INCOMPLETE,") {
		t.Errorf("stderr = %q, CSV = %q; want one warning per gap and two CSV lines, marked INCOMPLETE", &errs, &out)
	}
}
