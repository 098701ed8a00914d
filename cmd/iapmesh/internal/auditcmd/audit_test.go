package auditcmd

import (
	"bytes"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestTheRecordOfAShortRequestIsShownAsTwo(t *testing.T) {
	t.Parallel()
	record := (&audit.Record{
		Kind: audit.KindDecision, Time: time.Date(2026, 12, 1, 9, 0, 0, 0, time.UTC), RequestID: "4f1c", Method: "GET",
		Host: "billing.example.com", Path: "/x", Actor: audit.Actor{Email: "ana@example.com"}, Decision: audit.Allow,
		Region: "eu-west", Node: "n1", Status: 200, BytesOut: 64, DurationMS: 3.25,
	}).AppendJSON(nil)
	const (
		decision = "2026-12-01T09:00:00.000Z  decision    allow  ana@example.com  GET billing.example.com/x  " +
			"at n1 (eu-west)\n"
		outcome = "2026-12-01T09:00:00.003Z  outcome     of request 4f1c  200 in 3.2 ms  at n1 (eu-west)\n"
	)
	for name, tc := range map[string]struct {
		asked *iapmeshv1.QueryRequest
		want  string
	}{
		"all":       {&iapmeshv1.QueryRequest{}, decision + outcome},
		"decisions": {&iapmeshv1.QueryRequest{Kind: "decision"}, decision},
		"outcomes":  {&iapmeshv1.QueryRequest{Kind: "outcome"}, outcome},
		"of a user": {&iapmeshv1.QueryRequest{User: "ana@example.com"}, decision},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var out bytes.Buffer
			c := cli.New(nil, &out, nil)
			c.Output = "table"
			p := recordPrinter{c: c, asked: tc.asked, name: func(id string) string { return id }, paint: cli.Painter(false)}
			if err := p.print(&iapmeshv1.QueryResponse{Record: record}); err != nil || out.String() != tc.want {
				t.Errorf("%v\n%s", err, out.String())
			}
		})
	}
}
