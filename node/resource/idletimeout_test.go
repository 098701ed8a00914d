package resource_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
)

func TestInvalidIdleTimeoutIsRejectedAndZeroCausesWarning(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct{ upstream, timeout, want string }{
		{"tcp://a:1", "15m", "<nil> []"},
		{"tcp://a:1", "1s", "<nil> []"},
		{"tcp://a:1", "0s", "idle connections stay open"},
		{"tcp://a:1", "15ms", "must be at least 1s"},
		{"tcp://a:1", "-1m", "idle_timeout"},
		{"http://a", "15m", "idle_timeout: applies only to routes with"},
	} {
		file := fmt.Appendf(nil, "{kind: Route, name: a, hosts: [a.example.com], upstreams: [{url: %q}], "+
			"idle_timeout: %s}", tc.upstream, tc.timeout)

		_, err := resource.Parse("mesh.yaml", file)
		if got := fmt.Sprint(err, resource.FileWarnings("mesh.yaml", file)); !strings.Contains(got, tc.want) {
			t.Errorf("case %+v: error and warnings = %s, want them to contain %q", tc, got, tc.want)
		}
	}
}
