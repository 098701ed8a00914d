package admincmd

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func statusWithCutLink() *iapmeshv1.Status {
	s := largeSummary()
	s.At = state.Stamp(time.Now())
	measured := state.Stamp(s.At.AsTime().Add(-20 * time.Second))

	s.Links = &iapmeshv1.Links{NoData: []string{"lima"}, Links: []*iapmeshv1.Link{
		{From: "oregon", To: "tokyo", State: iapmeshv1.LinkState_LINK_STATE_CUT, MeasuredAt: measured,
			Cause: "p1 cannot connect to p2"},
		{From: "oregon", To: "eu", State: iapmeshv1.LinkState_LINK_STATE_WORKING, MeasuredAt: measured,
			RoundTrip: durationpb.New(140400 * time.Microsecond)},
	}}
	s.Warnings = []*iapmeshv1.Warning{
		{Kind: iapmeshv1.WarningKind_WARNING_KIND_LINK, Subject: "oregon and tokyo", Text: "the link is cut"},
		{Kind: iapmeshv1.WarningKind_WARNING_KIND_GOSSIP, CausedBy: "oregon and tokyo", Text: "gossip fails"},
	}
	return s
}

func TestStatusSummarizesRegionLinksWithDetailsInWideOutput(t *testing.T) {
	t.Parallel()
	const summary = "links between regions: 1 working (round trip 140 ms), 1 broken, no data from lima\n"
	details := []string{"gossip fails", "from oregon to eu: 140 ms, measured 20 s ago",
		"from oregon to tokyo: cut, measured 20 s ago: p1 cannot connect to p2"}

	for _, wide := range []bool{false, true} {
		var out strings.Builder
		c := cli.New(nil, &out, nil)
		c.Output, c.Wide = "table", wide
		must.Do(t, showStatus(c, statusWithCutLink(), statusFlags{}))

		if !strings.Contains(out.String(), summary) || !strings.Contains(out.String(), "the link is cut") {
			t.Errorf("wide = %t: the output lacks the summary or the warning:\n%s", wide, &out)
		}
		for _, text := range details {
			if strings.Contains(out.String(), text) != wide {
				t.Errorf("wide = %t: want %q only in wide output:\n%s", wide, text, &out)
			}
		}
	}
}

func TestDoctorReportsBrokenRegionLinkButNotItsSymptoms(t *testing.T) {
	t.Parallel()
	var causes []string
	for _, check := range checkStatus(statusWithCutLink()) {
		causes = append(causes, check.Cause)
	}

	if got := strings.Join(causes, "\n"); !strings.Contains(got, "the link is cut") ||
		strings.Contains(got, "gossip fails") {
		t.Errorf("checks = %q, want the link but not its symptom", causes)
	}
}

func TestDoctorHidesOnlyFindingsCausedByBrokenRegionLink(t *testing.T) {
	t.Parallel()
	status := statusWithCutLink()
	status.Nodes = []*iapmeshv1.NodeStatus{{Node: &iapmeshv1.Node{Id: "id2", Name: "p2", Region: "tokyo"}}}

	for name, tc := range map[string]struct {
		code, object string
		from         []string
		hidden       bool
	}{
		"proxy behind the cut":      {diag.CheckUpstream, "upstream/node://p2", []string{"oregon/p1"}, true},
		"aggregator behind the cut": {diag.CheckAggregator, "node/id2", []string{"oregon/p1"}, true},
		"another region fails too":  {diag.CheckAggregator, "node/id2", []string{"eu/p3", "oregon/p1"}, false},
		"the aggregator's own disk": {diag.CheckAggregator, "node/id2", []string{"tokyo/p2"}, false},
		"an application":            {diag.CheckUpstream, "upstream/http://wiki", []string{"oregon/p1"}, false},
		"a clock":                   {diag.CheckClock, "node/id2", []string{"oregon/p1"}, false},
	} {
		finding := &iapmeshv1.Check{Result: iapmeshv1.CheckResult_CHECK_RESULT_FINDING, Code: tc.code,
			Objects: []string{tc.object}, Nodes: tc.from}

		if hidden := len(withoutLinkSymptoms([]*iapmeshv1.Check{finding}, status)) == 0; hidden != tc.hidden {
			t.Errorf("%s: hidden = %v, want %v", name, hidden, tc.hidden)
		}
	}
}

func TestDoctorReportsThatBrokenRegionLinkPreventsFailover(t *testing.T) {
	t.Parallel()
	status := &iapmeshv1.Status{Links: statusWithCutLink().Links}
	for _, region := range []string{"eu", "oregon", "tokyo"} {
		status.Nodes = append(status.Nodes, &iapmeshv1.NodeStatus{Live: true, Voter: true, Node: &iapmeshv1.Node{
			Region: region, Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL},
			State: iapmeshv1.NodeState_NODE_STATE_ACTIVE}})
	}

	got := checkQuorum(status)

	if got.Result != iapmeshv1.CheckResult_CHECK_RESULT_FINDING || !strings.Contains(got.Remedy, "link") {
		t.Errorf("quorum check = %v, want a finding that asks to repair the link", got)
	}
}

func TestDoctorAdvisesToWaitForDrainingVoter(t *testing.T) {
	t.Parallel()
	status := &iapmeshv1.Status{}
	for range 3 {
		status.Nodes = append(status.Nodes, &iapmeshv1.NodeStatus{Live: true, Voter: true, Node: &iapmeshv1.Node{
			Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL}, State: iapmeshv1.NodeState_NODE_STATE_ACTIVE}})
	}
	status.Nodes[1].Report = &iapmeshv1.NodeReport{Draining: &iapmeshv1.Draining{OpenSessions: 1}}

	if got := checkQuorum(status); !strings.Contains(got.Remedy, "wait until the draining node") {
		t.Errorf("quorum check = %v, want the advice to wait", got)
	}

	status.Nodes[2].Live = false
	if got := checkQuorum(status); !strings.Contains(got.Remedy, "start the nodes that are down") {
		t.Errorf("quorum check with another voter down = %v, want the advice to start it", got)
	}
}
