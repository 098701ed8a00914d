package translate

import (
	"errors"
	"slices"

	networkingv1 "k8s.io/api/networking/v1"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/hostpattern"
)

// Ambiguities returns the reasons why an Ingress could admit more users than its author meant: it has another
// controller's restriction, or leaves a choice of identity providers open. [Plan] fails closed for both.
// Unlike Plan, Ambiguities needs only the mesh's zones.
func (c *Cluster) Ambiguities(ing *networkingv1.Ingress, zones []*resource.Zone) error {
	ing, _ = withoutSolverPaths(ing)
	problem := c.checkForeignRestrictions(ing)

	template, err := routeTemplate(ing.Annotations)
	if err != nil || template.IdentityProviders != nil {
		return problem
	}

	for _, zone := range zones {
		inZone := func(rule networkingv1.IngressRule) bool {
			return hostpattern.Covers(zone.Editors.Hosts, rule.Host)
		}
		if zone.Editors != nil && slices.ContainsFunc(ing.Spec.Rules, inZone) {
			_, err := defaultProviders(zone.Name, zone.Editors, nil)
			problem = errors.Join(problem, err)
		}
	}
	return problem
}
