package verify

import (
	"context"
	"io"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// Missing records do not count as tampering while an aggregator that may hold them has not been read.
// Changed records always do.
func TestUnavailableAggregatorIsNotReportedAsTampering(t *testing.T) {
	t.Parallel()
	aggregator := func(name string, state iapmeshv1.NodeState) *iapmeshv1.Node {
		return &iapmeshv1.Node{Id: "n-" + name, Name: name, State: state,
			Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_AGGREGATOR}}
	}
	active, left := iapmeshv1.NodeState_NODE_STATE_ACTIVE, iapmeshv1.NodeState_NODE_STATE_LEFT
	one, two := AskedAggregator{Node: "n-one"}, AskedAggregator{Node: "n-two"}
	silent := AskedAggregator{Node: "n-two", Error: "connection refused"}

	for name, tc := range map[string]struct {
		found  []audit.FindingKind
		second iapmeshv1.NodeState
		asked  []AskedAggregator
		want   string // substring of the error; empty means no error
	}{
		"nothing found": {nil, active, []AskedAggregator{one, two}, ""},
		"the last second": {[]audit.FindingKind{audit.FindingUnproved}, active,
			[]AskedAggregator{one, two}, ""},
		"missing, all answered": {[]audit.FindingKind{audit.FindingMissing}, active,
			[]AskedAggregator{one, two}, "has lost records"},
		"missing, one is silent": {[]audit.FindingKind{audit.FindingMissing}, active,
			[]AskedAggregator{one, silent}, "two, which did not respond"},
		"missing, one was left out": {[]audit.FindingKind{audit.FindingNoRun}, active,
			[]AskedAggregator{one}, "two, which was not queried"},
		"missing, one has left": {[]audit.FindingKind{audit.FindingMissing}, left,
			[]AskedAggregator{one}, "has lost records"},
		"missing, one is quarantined": {[]audit.FindingKind{audit.FindingMissing},
			iapmeshv1.NodeState_NODE_STATE_QUARANTINED, []AskedAggregator{one}, "two, which is quarantined"},
		"another run than the next one names": {[]audit.FindingKind{audit.FindingNoRun}, active,
			[]AskedAggregator{one, two}, "does not match what the nodes wrote"},
		"changed, one is silent": {[]audit.FindingKind{audit.FindingChanged}, active,
			[]AskedAggregator{one, silent}, "does not match what the nodes wrote"},
		"missing and changed, one is away": {[]audit.FindingKind{audit.FindingMissing, audit.FindingFork},
			active, []AskedAggregator{one}, "does not match what the nodes wrote"},
		"forged by one that is trusted": {[]audit.FindingKind{audit.FindingForged},
			active, []AskedAggregator{one, two}, "node two wrote audit records"},
		"forged by one that has left": {[]audit.FindingKind{audit.FindingForged},
			left, []AskedAggregator{one, two}, ""},
		"a clock that was wrong": {[]audit.FindingKind{audit.FindingClock},
			active, []AskedAggregator{one, two}, ""},
		"nothing found, one is silent": {nil, active, []AskedAggregator{one, silent}, ""},
	} {
		var run audit.RunReport
		for _, kind := range tc.found {
			run.Findings = append(run.Findings, audit.Finding{Kind: kind, Node: "n-two",
				Lost: kind == audit.FindingMissing})
		}

		p := &Proof{Aggregators: tc.asked, Runs: []audit.RunReport{run}}
		p.judge([]*iapmeshv1.Node{aggregator("one", active), aggregator("two", tc.second)})
		err := p.Err

		if (err == nil) != (tc.want == "") || err != nil && !strings.Contains(err.Error(), tc.want) {
			t.Errorf("%s: proof error = %v, want one containing %q (empty means none)", name, err, tc.want)
		}
	}
}

// hostileAggregator is a fake aggregator that responds with the same frames a given number of times, or
// forever if times is negative.
type hostileAggregator struct {
	iapmeshv1.AuditServiceClient
	grpc.ClientStream
	frames []byte
	times  int
}

func (h hostileAggregator) Fetch(context.Context, *iapmeshv1.FetchRequest, ...grpc.CallOption) (iapmeshv1.AuditService_FetchClient, error) {
	return &h, nil
}

func (h *hostileAggregator) Recv() (*iapmeshv1.FetchResponse, error) {
	if h.times--; h.times == -1 {
		return nil, io.EOF
	}
	return &iapmeshv1.FetchResponse{Node: "n-one", Run: audit.Run(1).String(),
		Part: &iapmeshv1.FetchResponse_Frames{Frames: h.frames}}, nil
}

func TestProveRejectsEmptyOrInvalidAggregatorResponse(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	unsigned := audit.AppendFrame(nil, audit.Frame{Kind: audit.RecordFrame, Run: 1, Body: []byte(`{"kind":"run"}`)})
	newer := audit.AppendFrame(nil, audit.Frame{Kind: audit.RecordFrame, Run: 1, Body: []byte("no JSON")})
	newer = audit.AppendFrame(newer, audit.Frame{Kind: audit.CheckpointFrame, Run: 1, Seq: 1,
		Body: []byte("iapmesh/audit/v2/m/n-one/1\nother lines\n\n")})

	for name, tc := range map[string]struct {
		answer hostileAggregator
		joined *timestamppb.Timestamp
		want   string
	}{
		"it sends nothing":             {hostileAggregator{}, nil, "have no records from node one"},
		"it sends what nobody signed":  {hostileAggregator{frames: unsigned, times: 1}, nil, "have no records from node one"},
		"it sends a newer format":      {hostileAggregator{frames: newer, times: 1}, timestamppb.Now(), "written by a newer iapmesh"},
		"the node has just joined":     {hostileAggregator{}, timestamppb.Now(), ""},
		"it sends duplicates for ever": {hostileAggregator{frames: unsigned, times: -1}, nil, "too much of its response is invalid"},
	} {
		n := &iapmeshv1.Node{Id: "n-one", Name: "one", State: iapmeshv1.NodeState_NODE_STATE_ACTIVE, EnrolledAt: tc.joined}
		p := (&Check{Nodes: []*iapmeshv1.Node{n}, Aggregators: []Source{{n, tc.answer}}}).Prove(t.Context())
		if p.OK != (tc.want == "") || !p.OK && !strings.Contains(p.Err.Error(), tc.want) {
			t.Errorf("%s: proof error = %v, want one containing %q (empty means success)", name, p.Err, tc.want)
		}
	}
}
