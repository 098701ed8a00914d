package routetext_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/node/resource/routetext"
)

func TestRequirementDescribesPolicyOnlyIfAllConditionsAreRecognized(t *testing.T) {
	t.Parallel()
	const (
		path   = `when { context.http.under.contains("/admin") }`
		mfa    = `unless { context.session has mfaAge && context.session.mfaAge <= duration("15m") }`
		device = `unless { context.session.devices.contains("laptops") }`
	)

	for name, tc := range map[string]struct {
		conditions []string
		want       string
	}{
		"path":              {[]string{path, mfa}, "/admin requires MFA in the last 15 minutes"},
		"whole route":       {[]string{device}, "access requires a managed device from laptops"},
		"either proof":      {conditions: []string{mfa, device}},
		"two paths":         {conditions: []string{path, path, mfa}},
		"forbidden path":    {conditions: []string{path}},
		"another condition": {conditions: []string{mfa, "from address 10.0.0.0/8"}},
		"longer condition":  {conditions: []string{mfa + " or more"}},
		"no condition":      {},
	} {
		if got := routetext.Requirement(tc.conditions); got != tc.want {
			t.Errorf("%s: Requirement = %q, want %q", name, got, tc.want)
		}
	}
}
