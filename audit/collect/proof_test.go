package collect

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// What is missing is no tampering while an aggregator was not read that may hold it. What was changed always
// is.
func TestAnAggregatorThatIsAwayIsNoTampering(t *testing.T) {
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
		want   string // in the error; empty: none
	}{
		"nothing found": {nil, active, []AskedAggregator{one, two}, ""},
		"the last second": {[]audit.FindingKind{audit.FindingUnproved}, active,
			[]AskedAggregator{one, two}, ""},
		"missing, all answered": {[]audit.FindingKind{audit.FindingMissing}, active,
			[]AskedAggregator{one, two}, "not what the nodes wrote"},
		"missing, one is silent": {[]audit.FindingKind{audit.FindingMissing}, active,
			[]AskedAggregator{one, silent}, "two, which did not answer"},
		"missing, one was left out": {[]audit.FindingKind{audit.FindingNoRun}, active,
			[]AskedAggregator{one}, "two, which was not asked"},
		"missing, one has left": {[]audit.FindingKind{audit.FindingMissing}, left,
			[]AskedAggregator{one}, "two, which is left"},
		"changed, one is silent": {[]audit.FindingKind{audit.FindingChanged}, active,
			[]AskedAggregator{one, silent}, "not what the nodes wrote"},
		"missing and changed, one is away": {[]audit.FindingKind{audit.FindingMissing, audit.FindingFork},
			active, []AskedAggregator{one}, "not what the nodes wrote"},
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
			run.Findings = append(run.Findings, audit.Finding{Kind: kind, Node: "n-two"})
		}
		p := &Proof{Aggregators: tc.asked, Runs: []audit.RunReport{run}}
		p.judge([]*iapmeshv1.Node{aggregator("one", active), aggregator("two", tc.second)})
		err := p.Err
		if (err == nil) != (tc.want == "") || err != nil && !strings.Contains(err.Error(), tc.want) {
			t.Errorf("%s: %v, want %q", name, err, tc.want)
		}
	}
}
