package adminsession

import (
	"slices"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// ZonesOf returns the sorted names of the zones that a valid session may edit. The session may be nil.
func ZonesOf(config *resource.Configuration, s *iapmeshv1.AdminSession) []string {
	if s == nil || !isProfile(s) || JobOf(config, s).Closed != nil {
		return nil
	}

	who := IdentityOf(s)
	if service := serviceOf(config, s); service != nil {
		who = identity.Service(service.Name, service.Groups)
	}
	return ZonesIn(config, &who)
}

// ZonesIn returns the sorted names of the zones that name a user or Service as an editor.
func ZonesIn(config *resource.Configuration, who *identity.Identity) (zones []string) {
	for name, editors := range config.DelegatedZones {
		if len(resource.RoleEntries(editors.Groups).Matching(config.Policy, who)) > 0 {
			zones = append(zones, name)
		}
	}

	slices.Sort(zones)
	return zones
}
