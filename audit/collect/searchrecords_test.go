package collect_test

import (
	"context"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// countingStream counts the responses to a query, and keeps the last reported number of matches.
type countingStream struct {
	grpc.ServerStream
	sent, matches uint64
}

func (s *countingStream) Context() context.Context { return context.Background() }

func (s *countingStream) Send(r *iapmeshv1.QueryResponse) error {
	s.sent, s.matches = s.sent+1, r.Matches
	return nil
}

func TestQueriesOmitRecordsOfAuditSearchesByDefault(t *testing.T) {
	t.Parallel()
	a := newArchiveFixture(t, func(c *collect.Config) {
		c.Writer = func(node string) *audit.Writer { return &audit.Writer{Node: node, Control: true} }
	})
	written, now := &writtenRun{node: "n1", run: run}, time.Now()
	add := func(action string) {
		r := audit.Record{Kind: audit.KindAdmin, Time: now, Actor: audit.Actor{Subject: "admin/ana"},
			Detail: map[string]string{"action": action, "filter": "user=dev/bob"}}
		written.bodies = append(written.bodies, r.AppendJSON(nil))
	}

	add("apply")
	for range 500 { // enough records to close the segment
		add(audit.ActionSearch)
	}
	written.send(t, a.Aggregator, 0, len(written.bodies))

	from, to := timestamppb.New(now), timestamppb.New(now.Add(time.Nanosecond))
	check := func(stored string) {
		for req, want := range map[*iapmeshv1.QueryRequest]uint64{
			{}:                                1,
			{Kind: "admin"}:                   1,
			{Text: "admin/ana"}:               1,
			{Kind: "search"}:                  500,
			{Kind: "search", Text: "dev/bob"}: 0,

			// "verify audit --full" looks up a record with queries like these, including in release 0.4.
			{Kind: "admin", From: from, To: to}:     501,
			{User: "admin/ana", From: from, To: to}: 501,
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
}
