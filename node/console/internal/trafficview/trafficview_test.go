package trafficview

import (
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/fleet/traffic"
	"github.com/iapmesh/iapmesh/node/resource"
)

func TestSSHErrorChartLinksToAuditSearchThatIncludesFailedLogins(t *testing.T) {
	t.Parallel()
	route := &resource.Route{SSH: &resource.SSH{}, Upstreams: []resource.Upstream{{URL: "ssh://build:22"}}}
	series := &traffic.Series{Intervals: make([]traffic.Interval, 60)}

	link := trafficPanels(route, series, traffic.Window{Until: time.Now()}, "/audit?route=build")[1].Records
	if link.Text != "Connections in the audit log" || strings.Contains(link.Link, "answer=errors") {
		t.Errorf("link = %+v, want a search that includes failed logins", link)
	}
}
