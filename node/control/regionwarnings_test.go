package control_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestApplyWarnsOfRegionWithoutNodes(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	w.issue(private)

	for _, c := range []struct {
		region, settings string
		warns            bool
	}{
		{"eu-wset", "", true}, {"eu-wset", "", false}, // the route has not changed
		{"eu-west", "", false}, {"plant", "", false}, {"later", "regions: [eu-west, later]\n", false},
	} {
		yaml := strings.NewReplacer(`:1"}]`, `:1", region: `+c.region+"}]", "sign_in_host:", c.settings+"sign_in_host:").
			Replace(restoredYAML)
		resp, err := w.Apply(t.Context(), "admin/ana", apply(t, yaml))
		must.Do(t, err)

		got := strings.Join(resp.Warnings, "\n")
		if strings.Contains(got, "no node is in region "+c.region) != c.warns ||
			strings.Contains(got, "Known regions: eu-west") != c.warns {
			t.Errorf("case %+v: warnings = %q, want an unknown-region warning only if warns is true", c, got)
		}
	}
}
