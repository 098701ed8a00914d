package resource_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/resource"
)

func TestEditorsCacheHeaderInPrivateZoneIsClosedHazard(t *testing.T) {
	t.Parallel()
	const mesh = `
{kind: Zone, name: shop, editors: {groups: [], hosts: [shop.example.com], public: %t}}
---
{kind: Route, name: shop.web, zone: shop, hosts: [shop.example.com], upstreams: [{url: "http://10.0.0.1"}], %s}`
	const shared = "response_headers: {cache-control: public}"

	for name, tc := range map[string]struct {
		public bool
		fields string
		want   bool
	}{
		"private zone":    {false, shared, true},
		"public zone":     {true, shared, false},
		"browser caching": {false, "response_headers: {Cache-Control: max-age=60}", false},
		"accepted":        {false, shared + ", tags: {accept: zone_public}", false},
	} {
		config, _ := compileText(t, fmt.Sprintf(mesh, tc.public, tc.fields))

		got := slices.ContainsFunc(config.Hazards(),
			func(h resource.Hazard) bool { return h.Code == diag.FindingZonePublic && h.Closes() })
		if got != tc.want {
			t.Errorf("%s: hazards = %v, want a closed zone_public hazard: %t", name, config.Hazards(), tc.want)
		}
	}
}
