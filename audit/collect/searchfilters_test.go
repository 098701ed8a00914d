package collect_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestQueryFiltersByDeviceRegionAndResult(t *testing.T) {
	t.Parallel()
	a := newArchiveFixture(t, func(c *collect.Config) {
		c.Writer = func(node string) *audit.Writer {
			return &audit.Writer{Node: node, Region: "eu", Control: true, Proxy: true}
		}
	})

	records := []audit.Record{
		{Kind: audit.KindDecision, Decision: audit.Allow, Status: 500,
			Detail: map[string]string{"device": "laptops/Dev-Laptop"}},
		{Kind: audit.KindDecision, Decision: audit.Allow, Detail: map[string]string{"device": "laptops/dev-laptop2"}},
		{Kind: audit.KindRevocation, Detail: map[string]string{"action": "revoke.device", "value": "laptops/dev-laptop"}},
		{Kind: audit.KindOutcome, Status: 504},
		{Kind: audit.KindDecision, Decision: audit.Deny, Reason: "over the route's rate limit of 1/h"},
		{Kind: audit.KindRefusals, Refusals: &audit.Span{Count: 7, Reason: "rate_limited"}},
		{Kind: audit.KindAdmin, Detail: map[string]string{"action": "access.approve"}},
		{Kind: audit.KindAdmin, Detail: map[string]string{"action": audit.ActionSearch}},
		{Kind: audit.KindDecision, Decision: audit.Deny, Path: "/invoices;jsessionid="},
	}
	for len(records) < 1000 { // enough records to close the segment
		records = append(records, audit.Record{Kind: audit.KindDecision, Decision: audit.Allow, Status: 429})
	}

	written := &writtenRun{node: "n1", run: run}
	for _, r := range records {
		r.Time = time.Now()
		written.bodies = append(written.bodies, r.AppendJSON(nil))
	}
	written.send(t, a.Aggregator, 0, len(written.bodies))

	check := func(stored string) {
		for req, want := range map[*iapmeshv1.QueryRequest]uint64{
			{Device: "laptops/DEV-laptop"}: 2,
			{Text: "laptops/dev-laptop"}:   2,
			{Device: "phones/dev-laptop"}:  0,
			{Errors: true}:                 2,
			{Errors: true, Region: "eu"}:   2,
			{Region: "us"}:                 0,
			{RateLimited: true}:            2,
			{Action: "access.approve"}:     1,
			{Action: "revoke.device"}:      1,
			{Action: audit.ActionSearch}:   1,
			{Action: "outcome"}:            1,
			{Action: "access"}:             0,
			{Path: "/invoices"}:            1,
			{Path: "/invoice"}:             0,
		} {
			req.Newest, req.Limit = true, 1000

			var got countingStream
			if err := a.Query(req, &got); err != nil || got.sent != want || got.matches != want {
				t.Errorf("%s, query %v: got %d records and %d matches, want %d of each; error: %v",
					stored, req, got.sent, got.matches, want, err)
			}
		}
	}
	check("segments")

	a.archive(t, 48*time.Hour)
	if len(a.files(t, ".parquet")) == 0 {
		t.Fatal("Archive created no pack, want at least one")
	}
	check("packs")

	var refusals uint64
	for _, c := range must.Get(a.Summarize(t.Context(), &iapmeshv1.SummarizeRequest{Refusals: true})).Refusals {
		refusals += c.Records
	}
	if refusals != 9 {
		t.Errorf("the summary has %d refusals, want 9 (2 recorded and 7 counted)", refusals)
	}
}
