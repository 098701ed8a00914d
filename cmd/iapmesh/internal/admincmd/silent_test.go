package admincmd

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli/clitest"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func silentProxy(name string) *iapmeshv1.NodeStatus {
	return &iapmeshv1.NodeStatus{Leaving: "it leaves in a while", Node: &iapmeshv1.Node{Name: name, Silent: true,
		State: iapmeshv1.NodeState_NODE_STATE_ACTIVE, Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}}}
}

func TestUnresponsiveNodeIsShownWithItsRemovalTime(t *testing.T) {
	t.Parallel()
	s, l := silentProxy("px"), &listing{}
	nodesListing(l, &iapmeshv1.ListNodesResponse{Nodes: []*iapmeshv1.NodeStatus{s}})

	for _, got := range []string{
		clitest.Render(t, l.draw),
		clitest.Render(t, func(t *cli.Table) { nodeTable(t, &iapmeshv1.GetNodeResponse{Node: s}) }),
	} {
		if !strings.Contains(got, "silent") || !strings.Contains(got, s.Leaving) {
			t.Errorf("output = %s, want \"silent\" and when the node leaves", got)
		}
	}

	if got := clitest.Render(t, func(t *cli.Table) { nodeRows(t, []*iapmeshv1.Node{s.Node}) }); !strings.Contains(got, "silent") {
		t.Errorf("node rows = %s, want \"silent\"", got)
	}
}

func TestDoctorSummarizesUnresponsiveNodesInOneCheck(t *testing.T) {
	t.Parallel()
	status := &iapmeshv1.Status{}
	for i := range 30 {
		status.Nodes = append(status.Nodes, silentProxy(fmt.Sprint("px-", i)))
	}

	got := withResult(checkStatus(status), iapmeshv1.CheckResult_CHECK_RESULT_NOT_CHECKED)
	if len(got) != 1 || !strings.HasPrefix(got[0].Cause, "30 nodes are not reporting") {
		t.Errorf("not-checked results = %v, want one that starts with \"30 nodes are not reporting\"", got)
	}
}

func TestWarningOfWhoMustSignInAgainDependsOnNodeType(t *testing.T) {
	t.Parallel()
	private := silentProxy("plant").Node
	private.Private = true
	for n, want := range map[*iapmeshv1.Node]string{
		silentProxy("px").Node: "All users must sign in again",
		private:                "Users must sign in again only on the hosts that the private proxy serves",
		{Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL}}: "",
	} {
		if got := clitest.Render(t, func(t *cli.Table) { signInLines(t, n) }); !strings.HasPrefix(got, want) || want == "" && got != "" {
			t.Errorf("signInLines = %q, want %q", got, want)
		}
	}
}

func TestDescribeNodeShowsTunnelEndpoint(t *testing.T) {
	t.Parallel()
	s := &iapmeshv1.NodeStatus{Node: &iapmeshv1.Node{Name: "plant-1"},
		Report: &iapmeshv1.NodeReport{DialOut: &iapmeshv1.DialOutReport{Entrance: "sites.example.com:443"}}}
	got := clitest.Render(t, func(t *cli.Table) { nodeTable(t, &iapmeshv1.GetNodeResponse{Node: s}) })
	if !regexp.MustCompile(`(?i)entrance:? +sites.example.com:443`).MatchString(got) {
		t.Errorf("output = %s, want the entrance sites.example.com:443", got)
	}
}
