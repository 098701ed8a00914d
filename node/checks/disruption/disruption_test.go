package disruption_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/node/checks/disruption"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// statusOf builds a status from descriptions such as "a voter proxy region=eu down". A node is up, and alone in its
// region, unless its description says otherwise.
func statusOf(t *testing.T, descriptions string) *iapmeshv1.Status {
	t.Helper()
	s := &iapmeshv1.Status{Engine: &iapmeshv1.EngineStatus{Name: "raft"}, Links: &iapmeshv1.Links{},
		Compatibility: &iapmeshv1.Compatibility{FeaturesInUse: []string{feature.AuditStore}}}
	started := time.Date(2027, 1, 2, 3, 4, 5, 0, time.UTC)

	for description := range strings.SplitSeq(descriptions, ",") {
		words := strings.Fields(description)
		n := &iapmeshv1.NodeStatus{Live: true,
			Node: &iapmeshv1.Node{Id: "n-" + words[0], Name: words[0], Region: words[0],
				State: iapmeshv1.NodeState_NODE_STATE_ACTIVE, AuditLogEnd: &iapmeshv1.AuditLogEnd{}},
			Report: &iapmeshv1.NodeReport{StartedAt: timestamppb.New(started),
				Clock: timestamppb.New(started.Add(time.Hour))}}
		s.Nodes = append(s.Nodes, n)

		for _, word := range words[1:] {
			if !describe(s, n, word) {
				t.Fatalf("unknown word %q in %q", word, description)
			}
		}
	}
	return s
}

func describe(s *iapmeshv1.Status, n *iapmeshv1.NodeStatus, word string) (known bool) {
	addRole := func(role iapmeshv1.Role) {
		n.Node.Roles = append(n.Node.Roles, role)
		n.Report.Roles = n.Node.Roles
	}

	switch word, value, _ := strings.Cut(word, "="); word {
	case "leader", "voter", "control":
		addRole(iapmeshv1.Role_ROLE_CONTROL)
		n.Leader, n.Voter = word == "leader", word != "control"
	case "proxy", "site":
		addRole(iapmeshv1.Role_ROLE_PROXY)
		n.Node.Private = word == "site"
	case "aggregator":
		addRole(iapmeshv1.Role_ROLE_AGGREGATOR)
	case "region":
		n.Node.Region = value
	case "down":
		n.Live = false
	case "left":
		n.Live, n.Node.State = false, iapmeshv1.NodeState_NODE_STATE_LEFT
	case "stopped":
		n.Node.AuditLogEnd.Closed = true
	case "draining":
		n.Report.Draining = &iapmeshv1.Draining{}
	case "cut-off":
		n.Live, n.CutOff = false, true
	case "unreached":
		n.Unreached = true
	case "broken":
		n.Report.Problem = "cannot decrypt its secrets"
	case "blocked":
		s.Warnings = append(s.Warnings,
			&iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_NODE_UNREACHED, Subject: n.Node.Id})
	case "cut":
		s.Links.Links = append(s.Links.Links,
			&iapmeshv1.Link{From: n.Node.Region, To: value, State: iapmeshv1.LinkState_LINK_STATE_CUT})
	case "lags":
		n.Report.UncopiedAggregators = []*iapmeshv1.UncopiedAggregator{{NodeId: "n-" + value}}
	case "fresh":
		n.Report.Clock = n.Report.StartedAt
	case "unconfigured":
		n.Report.Roles = nil
	case "unsent":
		n.Node.AuditLogEnd.Size = 3
	case "stuck":
		n.Report.AuditLagMs = 60_000
	case "etcd":
		s.Engine.Name = "etcd"
	case "no-leader":
		s.WithoutLeader = true
	case "no-replication":
		s.Compatibility = nil
	default:
		return false
	}
	return true
}

type judgment struct {
	mesh, stop, erase string
	want              string // parts of the objections, as in "quorum: text; no_leader?: text of an unsure one"
}

func checkJudgments(t *testing.T, cases map[string]judgment) {
	t.Helper()
	for name, tc := range cases {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			plan := disruption.Plan{Stop: strings.Fields(tc.stop), Erase: strings.Fields(tc.erase)}

			var got []string
			for _, o := range disruption.Judge(statusOf(t, tc.mesh), plan) {
				code := string(o.Code)
				if o.Unsure {
					code += "?"
				}
				got = append(got, code+": "+o.Text)
			}

			var want []string
			if tc.want != "" {
				want = strings.Split(tc.want, "; ")
			}
			matches := func(got, want string) bool {
				code, text, _ := strings.Cut(want, ": ")
				return strings.HasPrefix(got, code+": ") && strings.Contains(got, text)
			}
			if !slices.EqualFunc(got, want, matches) {
				t.Errorf("objections to %+v = %q, want %q", plan, got, want)
			}
		})
	}
}

func TestJudgeKeepsQuorum(t *testing.T) {
	t.Parallel()
	const three, four = "a leader, b voter, c voter", "a leader, b voter, c voter, d voter, "

	checkJudgments(t, map[string]judgment{
		"one of three":           {mesh: three, erase: "a"},
		"two of three":           {three, "a", "n-b", "quorum: needs a, b for its quorum. Change one"},
		"the only voter stops":   {mesh: "a leader, b control", stop: "a"},
		"the only voter is lost": {"a leader, b control", "", "a", "quorum: until there are three"},
		"one of two voters":      {mesh: "a leader, b voter", stop: "a"},

		"another is down":       {three + " down", "b", "", "quorum: control nodes are down: c"},
		"another has stopped":   {three + " stopped", "b", "", "quorum: are down: c"},
		"another is unreached":  {three + " unreached", "b", "", "quorum: are down: c"},
		"the one that is down":  {mesh: three + " down stopped", erase: "c"},
		"a proxy":               {mesh: "p proxy, " + three + " down", stop: "p"},
		"a non-voter":           {mesh: "d control, " + three + " down", stop: "d"},
		"a non-voter is down":   {mesh: three + ", d control down", stop: "b"},
		"non-voters do not add": {"d control, e control, " + three + " down", "b", "", "quorum: down: c"},
		"five, one down":        {mesh: four + "e voter down", erase: "c"},
		"five, one down, two":   {four + "e voter down", "", "c d", "quorum: needs c, d"},

		"the leader bridges a cut":   {three + " cut=b", "a", "", "quorum: b and c cannot reach each other"},
		"a voter at a cut":           {mesh: three + " cut=b", stop: "b"},
		"five survive a cut":         {mesh: four + "e voter cut=d", stop: "a"},
		"a cut within a region":      {"a leader, b voter blocked, c voter blocked", "a", "", "quorum: b and c"},
		"one voter cannot be dialed": {mesh: three + " blocked", stop: "a"},

		"etcd, another is up":  {mesh: "a control etcd, b control, c control down", erase: "a"},
		"etcd, the last is up": {"a control etcd, b control down", "a", "", "quorum: are down: b"},
		"etcd, former members": {mesh: "a control etcd, b control left", stop: "a"},
	})
}

func TestJudgeKeepsLastProxies(t *testing.T) {
	t.Parallel()
	const pair = "x proxy, p proxy region=eu, q proxy region=eu"

	checkJudgments(t, map[string]judgment{
		"one of a region's two":    {mesh: pair, stop: "p"},
		"both":                     {pair, "p", "q", "last_proxy: Region eu would have no proxy without p, q"},
		"the other is down":        {pair + " down", "p", "", "last_proxy: these proxies are down: q. Repair them, or add another"},
		"the other has stopped":    {pair + " stopped", "p", "", "last_proxy: are down: q"},
		"the other serves nobody":  {pair + " broken", "p", "", "last_proxy: are down: q"},
		"the other has left":       {mesh: pair + " left", stop: "p"},
		"the other is cut off":     {mesh: pair + " cut-off", stop: "p"},
		"the one that is down":     {mesh: pair + " down", stop: "q"},
		"both are broken":          {mesh: "p proxy region=eu broken, q proxy region=eu broken", stop: "p"},
		"a region's only proxy":    {mesh: pair, stop: "x"},
		"the only proxy of all":    {mesh: "p proxy, s site down", stop: "p"},
		"the last proxy for users": {"p proxy, q proxy down, s site", "p", "", "last_proxy: Users would have no"},
		"the last proxy of a site": {"s site region=eu, t site region=eu down", "s", "", "last_proxy: Region eu"},
	})
}

func TestJudgeKeepsAuditRecords(t *testing.T) {
	t.Parallel()
	const two = "l aggregator, m aggregator"

	checkJudgments(t, map[string]judgment{
		"one of two":               {mesh: two, erase: "l"},
		"the other has left":       {two + " left", "", "l m", "audit_records: no other aggregator stays"},
		"a stop erases nothing":    {mesh: "l aggregator", stop: "l"},
		"the other is down":        {two + " down", "", "l", "audit_records: these aggregators are down: m"},
		"the other has stopped":    {two + " stopped", "", "l", "audit_records: are down: m"},
		"the other lacks the role": {two + " unconfigured", "", "l", "audit_records: are down: m"},
		"the other lags":           {two + " lags=l", "", "l", "audit_records: copying them to m is behind"},
		"a third has the copy":     {mesh: "n aggregator, " + two + " lags=l", erase: "l"},
		"the other just started":   {two + " fresh", "", "l", "audit_records?: Try again in a minute"},
		"no replication":           {two + " no-replication", "", "l", "audit_records: upgrade the control nodes"},
		"it has just stopped":      {mesh: two + " stopped", erase: "m"},
		"it has long been down":    {"l aggregator down, m aggregator lags=l", "", "l", "audit_records?: delete node l"},

		"it has just vanished": {two + " down", "", "m", "audit_records?: delete node m"},

		"a proxy is cut off":      {"l aggregator, p proxy cut-off", "", "p", "unsent_records?: reconnect it"},
		"a proxy stopped cleanly": {mesh: "l aggregator, p proxy down stopped", erase: "p"},
		"records in transit":      {mesh: "l aggregator, p proxy unsent", erase: "p"},
		"uploads are stuck":       {"l aggregator, p proxy unsent stuck", "", "p", "unsent_records: Keep it running"},
		"the aggregator is down":  {"l aggregator down, p proxy unsent", "", "p", "unsent_records: Keep it running"},
		"it stopped with records": {"l aggregator, p proxy unsent stopped", "", "p", "unsent_records: Start it"},
		"no aggregator":           {"p proxy unsent", "", "p", "unsent_records: Add an aggregator"},
		"all records are stored":  {mesh: "l aggregator down, p proxy", erase: "p"},
	})
}

func TestJudgeWithoutLeaderLetsOnlyDownNodesGo(t *testing.T) {
	t.Parallel()
	const mesh = "a control no-leader, b control down, c control down"

	checkJudgments(t, map[string]judgment{
		"a running node":          {mesh, "a", "", "no_leader: these nodes run: a"},
		"a node that is down":     {mesh, "", "b", "unsent_records?: Unless its disk is lost"},
		"two that are down stop":  {mesh: mesh, stop: "b c"},
		"two are erased":          {mesh, "", "b c", "quorum: cannot return; unsent_records?: Node b; unsent_records?: Node c"},
		"a proxy does not answer": {mesh + ", p proxy down", "p", "", "no_leader?: may be running: p"},
		"the only aggregator": {mesh + " aggregator", "", "c",
			"audit_records: no other aggregator stays; unsent_records?: Node c"},
		"another aggregator runs": {"l aggregator, " + mesh + " aggregator", "", "c", "unsent_records?: Node c"},
	})
}

func TestJudgeObjectsToUnknownButNotToFormerNodes(t *testing.T) {
	t.Parallel()

	checkJudgments(t, map[string]judgment{
		"a mistyped name":      {"a leader", "b", "", `unknown_node?: no node "b"`},
		"a node that has left": {mesh: "a leader, l aggregator left", erase: "l"},
	})
}

func TestDrainingNodeDoesNotCount(t *testing.T) {
	t.Parallel()
	const voters, proxies = "a leader, b voter draining, c voter", "a leader, p proxy region=eu draining, q proxy region=eu"
	for name, tc := range map[string]struct {
		mesh string
		plan disruption.Plan
		want string
	}{
		"another voter":         {voters, disruption.Plan{Stop: []string{"c"}}, "control nodes are draining: b"},
		"the voter itself":      {voters, disruption.Plan{Stop: []string{"b"}}, ""},
		"the only voter's disk": {"a leader draining", disruption.Plan{Erase: []string{"a"}}, "for its quorum"},
		"the other proxy":       {proxies, disruption.Plan{Stop: []string{"q"}}, "proxies are draining: p"},
		"the proxy itself":      {proxies, disruption.Plan{Stop: []string{"p"}}, ""},
	} {
		got := disruption.Judge(statusOf(t, tc.mesh), tc.plan)
		if tc.want == "" && len(got) > 0 || tc.want != "" && (len(got) != 1 || !strings.Contains(got[0].Text, tc.want)) {
			t.Errorf("%s: objections = %v, want %q", name, got, tc.want)
		}
	}
}
