package configpages

import (
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/node/console/internal/web/webtest"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestSetupShowsOnlyChecksOfItsRoute(t *testing.T) {
	t.Parallel()
	const passed, failed = iapmeshv1.CheckResult_CHECK_RESULT_OK, iapmeshv1.CheckResult_CHECK_RESULT_FINDING
	const ingress = "http://ingress"
	upstreams, certificates := string(health.AreaUpstreams), string(health.AreaCertificates)
	checks := []*iapmeshv1.Check{
		{Area: upstreams, Result: failed, Cause: ingress + " returns 503", Objects: []string{"route/shop", "upstream/" + ingress}},
		{Area: upstreams, Result: passed, Cause: ingress + " returns 200", Objects: []string{"route/wiki", "upstream/" + ingress}},
		{Area: certificates, Result: failed, Objects: []string{"host/shop.test"}, Incomplete: true},
		{Area: certificates, Result: passed, Objects: []string{"host/wiki.test"}, Incomplete: true},
	}

	for name, want := range map[string][]string{
		"shop": {"DNS: Unknown", "Certificate: To do", "Upstream: To do"},
		"wiki": {"DNS: Unknown", "Certificate: Done", "Certificate: May apply", "Upstream: Done"},
	} {
		route := &resource.Route{Hosts: []string{name + ".test"}, Upstreams: []resource.Upstream{{URL: ingress}}}
		route.Name = name

		var got []string
		for _, row := range setupTable(webtest.NewRequest("/", nil, nil), route, checks).Rows {
			got = append(got, row.Cells[0].Text+": "+row.Cells[1].Text)
		}
		if !slices.Equal(got, want) {
			t.Errorf("setup checks of route %s = %q, want %q", name, got, want)
		}
	}
}
