package admincmd

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli/clitest"
	"github.com/iapmesh/iapmesh/internal/health"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestDoctorSaysOnceWhatStatusAndApplyBothWarnOf(t *testing.T) {
	t.Parallel()
	long := "Route/a: deny[0]: " + strings.Repeat("x", 1000)
	left := withoutRepeats([]*iapmeshv1.Check{
		health.AreaWarnings.Finding("Route/a", long, "correct it"),
		health.AreaWarnings.Finding("Route/b", "Route/b: only apply knows", "correct it"),
		health.AreaKeys.Finding("key ci", "join key ci expired", "rotate it"),
	}, []*iapmeshv1.Warning{{Text: long}, {Text: "join key ci expired"}})
	if len(left) != 1 || left[0].Object != "Route/b" {
		t.Error(left)
	}
}

func TestDoctorListsAFaultOfAnUpstreamOnce(t *testing.T) {
	t.Parallel()
	const upstream, login = iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM,
		iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM_LOGIN
	status := &iapmeshv1.Status{Warnings: []*iapmeshv1.Warning{
		{Kind: upstream, Subject: "a", Text: "upstream http://x of route a fails the HTTP check of px: a loop"},
		{Kind: login, Subject: "db", Text: "the mesh cannot log in at upstream mysql://y of route db: refused"},
		{Kind: login, Subject: "db2", Text: "the mesh cannot log in at upstream mysql://y of route db2: refused",
			Command: "iapmesh doctor"},
	}}

	left := withoutDiagnosed(checkStatus(status), []*iapmeshv1.Check{
		health.AreaUpstreams.Finding("upstream http://x of route a", "a loop", "trust X-Forwarded-Proto"),
		health.AreaUpstreams.Finding("upstream mysql://y of route db", "refused", "store the password"),
	})

	left = slices.DeleteFunc(left, func(c *iapmeshv1.Check) bool { return c.Area != string(health.AreaWarnings) })
	if len(left) != 1 || left[0].Object != "db2" || strings.Contains(left[0].Remedy, "doctor") {
		t.Error(left)
	}
}

func TestTheGraceOfARotationDoesNotProlongAKey(t *testing.T) {
	t.Parallel()
	now := time.Now()
	for left, want := range map[time.Duration]string{
		-time.Minute: "expired at -1m0s", time.Minute: "works until 1m0s", 2 * time.Hour: "works until 1h0m0s",
	} {
		k := &iapmeshv1.ProvisioningKey{GraceUntil: timestamppb.New(now.Add(time.Hour)),
			ExpiresAt: timestamppb.New(now.Add(left))}
		if got := retiringUntil(k, now, func(at time.Time) string { return at.Sub(now).String() }); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
	usedUp := &iapmeshv1.ProvisioningKey{GraceUntil: timestamppb.New(now.Add(time.Hour)), MaxUses: 1, Uses: 1}
	if got := retiringUntil(usedUp, now, time.Time.String); got != "has no uses left" {
		t.Errorf("a key that is used up %s", got)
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
	checks := append(checkStatus(status), notAsked("it is old", "upgrade it")...)
	out := clitest.Render(t, func(t *cli.Table) { drawChecks(t, checks) })
	for _, want := range []string{
		"\ndns                 1 not checked\n",
		"\nnot checked: the mesh (nodes, clocks, dns,",
		"\nFINDING: control nodes (quorum)\n  cause:  2 of 3 members of etcd answer; a does not\\u000aanswer\n  remedy:",
		"different versions: v0.2.0 on n2; v0.3.0 on n3\n", "\n2 findings, 9 not checked, 1 OK\n",
	} {
		if !strings.Contains(out, want) {
			t.Errorf("want %q in\n%s", want, out)
		}
	}
}

func TestDoctorFindsControlPlaneWithoutFailover(t *testing.T) {
	t.Parallel()
	// v: votes, f: follows without a vote, s: is silent and has no vote, d: was deleted.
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
			t.Errorf("%s, %s: findings %v, want remedy %q", tc.engine, tc.nodes, got, tc.remedy)
		}
	}
}
