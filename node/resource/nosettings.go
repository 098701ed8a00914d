package resource

import (
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/identity"
)

// servicesWithoutSettings finds the routes that allow a Service in a mesh without Settings. Proxies cannot
// sign the Service's assertion without an issuer, so they respond with 503.
func (c *Configuration) servicesWithoutSettings() (found []Hazard) {
	if c.Settings != nil || len(c.Services) == 0 {
		return nil
	}

	names := slices.Sorted(maps.Keys(c.Services))
	for _, r := range c.Routes {
		public := c.exposure(r)
		i := slices.IndexFunc(names, func(name string) bool {
			who := identity.Service(name, c.Services[name].Groups)
			return len(c.Policy.CallerExposure(r.Name, who, public).Permits()) > 0
		})
		if i >= 0 {
			found = append(found, Hazard{Code: diag.FindingSettingsMissing, Resource: r.Ref(),
				Problem: "the route allows Service/" + names[i] +
					", whose calls fail with 503 in a mesh without Settings",
				Remedy: "add Settings with issuer and sign_in_host"})
		}
	}
	return found
}
