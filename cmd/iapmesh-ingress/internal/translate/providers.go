package translate

import (
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
)

// defaultProviders returns the identity providers of an Ingress that names none: its zone's only provider.
// Among several, the controller cannot tell whose users a rule such as "authenticated: true" is meant for. So
// when a zone gains a provider, a published Ingress keeps the provider of its stored routes, and any other
// Ingress must choose.
func defaultProviders(
	zone string, editors *resource.ZoneEditors, stored []resource.Document,
) ([]string, error) {
	offered := editors.IdentityProviders
	if len(offered) <= 1 {
		return offered, nil
	}

	if len(stored) > 0 {
		current := routeIn(stored[0]).IdentityProviders
		if len(current) == 1 && slices.Contains(offered, current[0]) && routeIn(stored[0]).Zone == zone {
			return current, nil
		}
	}

	return nil, fmt.Errorf("%s does not set identity_providers, so users of all providers of Zone/%s (%s) "+
		"could get in: list the intended ones, as in identity_providers: [%s]", routeAnnotation, zone,
		strings.Join(offered, ", "), offered[0])
}
