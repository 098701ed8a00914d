package admincmd

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// largeSummary returns the status of a mesh with one control node and 5,000 proxies in 200 regions. All 25
// proxies in r-150 are down, and one in r-120.
func largeSummary() *iapmeshv1.Status {
	s := &iapmeshv1.Status{TrustDomain: "mesh.test", NodesGone: 36500}
	add := func(name, region string, role iapmeshv1.Role) {
		s.Nodes = append(s.Nodes, &iapmeshv1.NodeStatus{Leader: role == iapmeshv1.Role_ROLE_CONTROL,
			Node: &iapmeshv1.Node{Name: name, Region: region, Roles: []iapmeshv1.Role{role},
				State: iapmeshv1.NodeState_NODE_STATE_ACTIVE}})
	}

	add("ctl-1", "home", iapmeshv1.Role_ROLE_CONTROL)
	s.Regions = append(s.Regions, &iapmeshv1.RegionStatus{Name: "home", Nodes: 1, Active: 1, Up: 1})

	for i := range 200 {
		name, down := fmt.Sprintf("r-%03d", i), map[int]uint32{120: 1, 150: 25}[i]
		s.Regions = append(s.Regions, &iapmeshv1.RegionStatus{Name: name, Nodes: 25, Active: 25, Up: 25 - down,
			Proxies: 25, Serving: 25 - down})
		for j := range down {
			add(fmt.Sprintf("px-%d-%d", i, j), name, iapmeshv1.Role_ROLE_PROXY)
		}
	}

	return s
}

func renderLargeStatus(f statusFlags) (string, error) {
	var out strings.Builder
	c := cli.New(nil, &out, nil)
	c.Output = "table"
	err := showStatus(c, largeSummary(), f)
	return out.String(), err
}

func TestLargeMeshStatusListsProblemsFirst(t *testing.T) {
	t.Parallel()
	out, err := renderLargeStatus(statusFlags{})
	want := regexp.MustCompile(`(?s)^mesh.test: 4975 of 5001 nodes up.*\nNAME [^\n]*\npx-120-0 .*` +
		`\nnot shown: 4981 other nodes .*\nREGION [^\n]*\nr-150 +down +0 of 25 [^\n]*\nr-120 +24 of 25 proxies serve ` +
		`[^\n]*\nhome +no proxy .*\nr-199 +serves .*\nnot shown: 36500 nodes, gone`)
	if lines := strings.Count(out, "\n"); err != nil || lines > 250 || !want.MatchString(out) {
		t.Errorf("status has %d lines, error %v; want at most 250 lines, with failed nodes and regions first:\n%s",
			lines, err, out)
	}
}

func TestStatusFiltersByRegion(t *testing.T) {
	t.Parallel()
	out, err := renderLargeStatus(statusFlags{region: "r-150"})
	if err != nil || strings.Count(out, "\npx-150-") != 25 || strings.Contains(out, "r-120") {
		t.Errorf("status of region r-150: error %v, want its 25 proxies and nothing about r-120:\n%s", err, out)
	}
	if _, err := renderLargeStatus(statusFlags{region: "mars"}); !fault.Is(err, fault.NotFound) {
		t.Errorf("status of a region without nodes: got error %v, want NotFound", err)
	}
}
