package access_test

import (
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestRoutesShowWhichUpstreamsAreHealthy(t *testing.T) {
	t.Parallel()
	route := &resource.Route{Name: "shop",
		Upstreams: []resource.Upstream{{URL: "http://10.0.0.7:8080/"}, {URL: "http://10.0.0.8:8080"}}}
	node := func(name string, live bool, role iapmeshv1.Role, failing ...string) *iapmeshv1.NodeStatus {
		n := &iapmeshv1.NodeStatus{Node: &iapmeshv1.Node{Name: name, Roles: []iapmeshv1.Role{role}}, Live: live,
			Report: new(iapmeshv1.NodeReport)}
		for i := 0; i < len(failing); i += 2 {
			n.Report.FailingUpstreams = append(n.Report.FailingUpstreams, &iapmeshv1.FailingUpstream{Route: failing[i],
				Upstream: failing[i+1], Error: "connection refused", Since: timestamppb.Now()})
		}
		return n
	}
	const proxy, control = iapmeshv1.Role_ROLE_PROXY, iapmeshv1.Role_ROLE_CONTROL

	for name, tc := range map[string]struct {
		nodes []*iapmeshv1.NodeStatus
		want  string
	}{
		"no proxy":          {[]*iapmeshv1.NodeStatus{node("ctl-1", true, control)}, "unknown"},
		"none that reports": {[]*iapmeshv1.NodeStatus{node("px-1", false, proxy)}, "unknown"},
		"all healthy": {[]*iapmeshv1.NodeStatus{node("px-1", true, proxy, "chat", "http://10.0.0.7:8080"),
			node("px-2", false, proxy, "shop", "http://10.0.0.7:8080")}, "2 healthy"},
		"one fails": {[]*iapmeshv1.NodeStatus{node("px-1", true, proxy, "shop", "http://10.0.0.7:8080"),
			node("px-2", true, proxy), node("px-3", true, proxy, "shop", "http://10.0.0.7:8080")},
			"1 healthy, failing: http://10.0.0.7:8080 (on px-1, px-3)"},
	} {
		if _, got := access.Health(access.Upstreams(route, tc.nodes)); got != tc.want {
			t.Errorf("%s: Health = %q, want %q", name, got, tc.want)
		}
	}
}

func TestUntriedUpstreamIsNotReportedHealthy(t *testing.T) {
	t.Parallel()
	route := &resource.Route{Name: "shop",
		Upstreams: []resource.Upstream{{URL: "http://10.0.0.7:8080/"}, {URL: "http://10.0.0.8:8080"}}}
	status := &iapmeshv1.Status{Nodes: []*iapmeshv1.NodeStatus{{Live: true,
		Node: &iapmeshv1.Node{Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}}}}}

	answering := health.Upstreams{}
	for _, step := range []struct{ route, url, state, text string }{
		{"chat", "http://10.0.0.7:8080", access.Unreported, "unknown"},
		{"shop", "http://10.0.0.7:8080", access.Unreported, "1 healthy, 1 unknown"},
		{"shop", "http://10.0.0.8:8080", access.Healthy, "2 healthy"},
	} {
		answering.Add(step.route, step.url)
		status.AnsweringUpstreams = answering.Bytes()
		if state, text := access.Health(access.UpstreamsIn(status)(route)); state != step.state || text != step.text {
			t.Errorf("Health = %s, %q; want the state and text of step %+v", state, text, step)
		}
	}
}

func TestSSHFleetIsUnhealthyOnlyForLoginFailures(t *testing.T) {
	t.Parallel()
	route := &resource.Route{Name: "fleet", Upstreams: []resource.Upstream{
		{Server: "a", URL: "ssh://10.0.0.7:22"}, {Server: "b", URL: "ssh://10.0.0.8:22"}}}

	for failure, want := range map[string]string{
		diag.WarnUpstreamDown: "unknown", diag.WarnUpstreamLogin: "failing: logins (on px-1)",
	} {
		nodes := []*iapmeshv1.NodeStatus{{Live: true,
			Node: &iapmeshv1.Node{Name: "px-1", Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}},
			Report: &iapmeshv1.NodeReport{FailingUpstreams: []*iapmeshv1.FailingUpstream{
				{Route: "fleet", Upstream: "other", Code: failure, Error: "refused"}}}}}
		if _, got := access.Health(access.Upstreams(route, nodes)); got != want {
			t.Errorf("Health after the failure %q = %q, want %q", failure, got, want)
		}
	}
}
