package devicecrl

import (
	"slices"
	"testing"

	"fmt"

	"github.com/iapmesh/iapmesh/dev/mdm"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestAffectedRoutesIncludeDeviceRequirementInForbidPolicy(t *testing.T) {
	t.Parallel()
	docs := must.Get(resource.Parse("mesh.yaml", fmt.Appendf(nil, `
{kind: Settings, name: mesh, issuer: 'https://auth.example.com', sign_in_host: auth.example.com,
  device_url: 'https://device.example.com'}
---
{kind: DeviceAuthority, name: laptops, ca: %q}
---
{kind: Route, name: docs, hosts: [docs.example.com], upstreams: [{url: 'http://127.0.0.1:1'}]}
---
{kind: Policy, name: p,
  cedar: '@id("p") forbid (principal, action, resource) unless { context.session.devices.contains("laptops") };'}`,
		must.Get(mdm.New("Laptops")).PEM())))

	view := &state.View{Config: must.Get(resource.Compile(docs, nil))}
	if got := routesRequiring(view, "laptops"); !slices.Equal(got, []string{"docs"}) {
		t.Errorf("routes that require the device authority = %q, want [docs]", got)
	}
}
