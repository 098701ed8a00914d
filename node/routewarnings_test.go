package node_test

import (
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit/ship"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestReportAtSizeLimitStillCoversEveryFailingUpstream(t *testing.T) {
	t.Parallel()
	var failing []proxy.FailingUpstream
	for i := range 100 {
		failing = append(failing, proxy.FailingUpstream{Route: fmt.Sprintf("r%02d", i), Upstream: "http://shared",
			Failure: upstream.Failure{Err: io.EOF}})
	}
	failing[99].Upstream = "http://another"

	r := &iapmeshv1.NodeReport{}
	node.DescribeUpstreams(r, failing)
	if len(r.FailingUpstreams) != 16 || r.FailingUpstreams[1].Route != "r99" || len(r.Warnings) != 1 ||
		!strings.Contains(r.Warnings[0].Text, "routes r15, r16, r17 and 81 more are not responding either") {
		t.Fatalf("report = %v, want 16 failing upstreams with r99 second, and one warning for the other routes", r)
	}

	if got := r.FailingUpstreams[0].Code; got != diag.WarnUpstreamDown {
		t.Errorf("code of the failing upstream = %q, want WarnUpstreamDown", got)
	}
	if got := diag.Route.Names(r.Warnings[0].Objects); len(got) != 84 {
		t.Errorf("the warning lists %d routes, want all 84 that do not fit", len(got))
	}
}

func TestDepartedAggregatorIsNotReportedAsFailing(t *testing.T) {
	t.Parallel()
	roles := []keyring.Role{keyring.RoleAggregator}
	v := &state.View{Keyring: &keyring.Snapshot{Contents: keyring.Contents{Nodes: map[string]*keyring.Node{
		"left": {State: keyring.NodeLeft, Roles: roles}, "down": {State: keyring.NodeExpired, Roles: roles}}}}}
	got := node.StillAggregators(v, []ship.FailingAggregator{{Name: "left"}, {Name: "down"}, {Name: "unknown"}})
	if len(got) != 1 || got[0].Name != "down" {
		t.Errorf("StillAggregators = %v, want only the aggregator named down", got)
	}
}
