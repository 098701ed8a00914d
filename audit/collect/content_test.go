package collect_test

import (
	"bytes"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func output(text string) audit.Record {
	r := audit.Record{Kind: audit.KindOutcome, RequestID: "r0", Route: "billing",
		Actor:  audit.Actor{Subject: "okta/1", Email: "ana@example.com", ProvisioningKey: "key1"},
		Detail: map[string]string{audit.DetailEvent: audit.EventOutput}}
	r.SetContent([]byte(text))
	return r
}

// fetched keeps the bodies of records.
type fetched struct{ bodies []byte }

func (f *fetched) Add(_ string, frame audit.Frame) { f.bodies = append(f.bodies, frame.Body...) }
func (*fetched) Damaged(string, audit.Run, string) {}

func TestTheLogIsProvedWithoutContent(t *testing.T) {
	t.Parallel()
	s := serve(t, t.TempDir())
	n := start(t, "eu", t.TempDir(), func() *server { return s })
	piece := output("secret")
	n.append(t, append(decisions(0, 1), piece)...)
	if err := n.shipper.Drain(t.Context()); err != nil {
		t.Fatal(err)
	}
	var stored string
	for e, err := range s.Records(t.Context(), collect.Filter{RequestID: "r0"}) {
		if err == nil && e.Record.Content != nil {
			stored += string(e.Record.Content.Data)
		}
	}
	if stored != "secret" {
		t.Errorf("the aggregator stores %q", stored)
	}
	if report := prove(t, s); len(report.Findings()) > 0 || report.Runs[0].Proved != 3 {
		t.Errorf("proved %+v", report)
	}
	stream, err := iapmeshv1.NewAuditServiceClient(s.dial(t)).Fetch(t.Context(), &iapmeshv1.FetchRequest{})
	if err != nil {
		t.Fatal(err)
	}
	var got fetched
	if err := collect.ReadFetch(stream.Recv, &got); err != nil ||
		!bytes.Contains(got.bodies, []byte(piece.ContentHash+`"}`)) {
		t.Errorf("Fetch must end the record after the hash: %s, %v", got.bodies, err)
	}
}
