package admincmd

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli/clitest"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestDoctorListsEachProblemOnce(t *testing.T) {
	t.Parallel()
	long, upstream := strings.Repeat("x", 1000), "route/a upstream/http://x"
	for name, tc := range map[string]struct {
		area                  health.Area
		code, objects, cause  string
		warning, warned, text string
		want                  string
	}{
		"a rule":       {health.AreaWarnings, "wider_rule", "route/a", long, "rule", "route/a", long, "warning"},
		"another rule": {health.AreaWarnings, "wider_rule", "route/a", "1", "rule", "route/a", "2", "warning check"},
		"a key":        {health.AreaKeys, "join_key", "key/k", "1", "join_key", "key/k", "2", "warning"},
		"a host": {health.AreaCertificates, "host_certificate", "host/a", "1",
			"certificate_missing", "host/a route/a", "2", "warning"},
		"more hosts": {health.AreaCertificates, "host_certificate", "host/a host/b", "1",
			"certificate_missing", "host/a", "2", "warning check"},
		"a loop":  {health.AreaUpstreams, "upstream_setup", upstream, "1", "upstream_misconfigured", upstream, "2", "check"},
		"a login": {health.AreaUpstreams, "upstream_login", upstream, "1", "upstream_login", upstream, "2", "check"},
		"another route's login": {health.AreaUpstreams, "upstream_login", upstream, "1",
			"upstream_login", "route/b upstream/http://x", "2", "warning check"},
		"an outage": {health.AreaUpstreams, "upstream_health", upstream, "1", "upstream_down", upstream, "2", "warning check"},
	} {
		checks := []*iapmeshv1.Check{
			tc.area.Finding(health.About(tc.code, "check", strings.Fields(tc.objects)...), tc.cause, "fix it")}
		warnings := []*iapmeshv1.Warning{{Subject: "warning", Code: tc.warning, Objects: strings.Fields(tc.warned),
			Text: tc.text, Command: "iapmesh doctor"}}

		derived := checkStatus(&iapmeshv1.Status{Warnings: warnings})[:1]
		var got []string
		for _, c := range slices.Concat(withoutDiagnosed(derived, checks), withoutRepeats(checks, warnings)) {
			got = append(got, c.Object)
			if strings.Contains(c.Remedy, "(iapmesh doctor)") {
				t.Errorf("%s: remedy = %s, want doctor not to recommend itself", name, c.Remedy)
			}
		}
		if strings.Join(got, " ") != tc.want {
			t.Errorf("%s: listed problems = %q, want %q", name, got, tc.want)
		}
	}
}

func TestGracePeriodDoesNotExtendKeyLifetime(t *testing.T) {
	t.Parallel()
	now := time.Now()
	for left, want := range map[time.Duration]string{
		-time.Minute: "expired at -1m0s", time.Minute: "works until 1m0s", 2 * time.Hour: "works until 1h0m0s",
	} {
		k := &iapmeshv1.ProvisioningKey{GraceUntil: timestamppb.New(now.Add(time.Hour)),
			ExpiresAt: timestamppb.New(now.Add(left))}
		if got := retiringUntil(k, now, func(at time.Time) string { return at.Sub(now).String() }); got != want {
			t.Errorf("retiringUntil = %q, want %q", got, want)
		}
	}

	usedUp := &iapmeshv1.ProvisioningKey{GraceUntil: timestamppb.New(now.Add(time.Hour)), MaxUses: 1, Uses: 1}
	if got := retiringUntil(usedUp, now, time.Time.String); got != "has no uses left" {
		t.Errorf("retiringUntil for a used-up key = %s, want \"has no uses left\"", got)
	}
}

func TestDoctorShowsEachFindingWithItsRemedy(t *testing.T) {
	t.Parallel()
	status := &iapmeshv1.Status{Engine: &iapmeshv1.EngineStatus{Name: "etcd", Members: 3, Answering: 2,
		Problems: []string{"a does not\nanswer"}}}
	for _, version := range []string{"v0.2.0", "v0.3.0"} {
		status.Nodes = append(status.Nodes, &iapmeshv1.NodeStatus{Live: true, Report: &iapmeshv1.NodeReport{Version: version},
			Node: &iapmeshv1.Node{Name: "n" + version[3:4], State: iapmeshv1.NodeState_NODE_STATE_ACTIVE}})
	}

	checks := append(checkStatus(status), skippedChecks("no control node ran the checks", "try again")...)
	out := clitest.Render(t, func(t *cli.Table) { drawChecks(t, checks) })
	for _, want := range []string{
		"\ndns                 1 not checked\n",
		"\nnot checked: the mesh (nodes, clocks, dns,",
		"\nFINDING: control nodes (quorum)\n  cause:  2 of 3 members of etcd answer; a does not\\nanswer\n  remedy:",
		"different versions: v0.2.0 on n2; v0.3.0 on n3\n", "\n2 findings, 9 not checked, 1 OK\n",
	} {
		if !strings.Contains(out, want) {
			t.Errorf("want %q in doctor's output:\n%s", want, out)
		}
	}
}

func TestDoctorFindsControlPlaneWithoutFailover(t *testing.T) {
	t.Parallel()
	// Each letter is a control node. v: voter, f: follower without a vote, s: silent and without a vote, d:
	// deleted.
	for _, tc := range []struct{ engine, nodes, remedy string }{
		{"raft", "v", ""}, {"raft", "vd", ""}, {"raft", "vvv", ""}, {"raft", "vvvf", ""}, {"etcd", "ff", ""},
		{"raft", "vff", ""}, // about to be promoted
		{"raft", "vf", "join a third"}, {"raft", "vfd", "join a third"}, {"raft", "vfs", "start the nodes"},
	} {
		status := &iapmeshv1.Status{Engine: &iapmeshv1.EngineStatus{Name: tc.engine}}
		for _, c := range tc.nodes {
			n := &iapmeshv1.Node{Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL},
				State: iapmeshv1.NodeState_NODE_STATE_ACTIVE}
			if c == 'd' {
				n.State = iapmeshv1.NodeState_NODE_STATE_LEFT
			}
			status.Nodes = append(status.Nodes, &iapmeshv1.NodeStatus{Node: n, Voter: c == 'v', Live: c != 's'})
		}

		got := withResult(checkStatus(status), iapmeshv1.CheckResult_CHECK_RESULT_FINDING)
		if (len(got) == 0) != (tc.remedy == "") || len(got) > 0 && !strings.HasPrefix(got[0].Remedy, tc.remedy) {
			t.Errorf("engine %s, nodes %s: findings = %v, want the remedy %q", tc.engine, tc.nodes, got, tc.remedy)
		}
	}
}
