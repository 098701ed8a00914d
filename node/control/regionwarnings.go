package control

import (
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// regionWarnings warns about changed routes that refer to an unknown region. A region is known if a node, a
// provisioning key for private proxies, or Settings refers to it.
func regionWarnings(
	v *state.View, next *resource.Configuration, changes []*iapmeshv1.ResourceChange,
) (out finding.List) {
	have := v.Keyring.Regions()
	known := slices.Concat(have, slices.Collect(v.Keyring.PrivateRegions), []string{""})
	if next.Settings != nil {
		known = append(known, next.Settings.Regions...)
	}

	byRegion := map[string]*iapmeshv1.Finding{}
	for _, change := range changes {
		r := next.Route(change.Name)
		if change.Kind != "Route" || change.Action == "unchanged" || r == nil {
			continue
		}

		route := diag.Route.Ref(r.Name)
		for _, u := range r.Upstreams {
			if f := byRegion[u.Region]; f != nil && !slices.Contains(f.Objects, route) {
				f.Objects = append(f.Objects, route)
			}
			if slices.Contains(known, u.Region) {
				continue
			}

			known = append(known, u.Region) // one warning for each region
			text := fmt.Sprintf("Route %s: no node is in region %s, so its upstreams there are unreachable until "+
				"a proxy joins. Known regions: %s", r.Name, u.Region, phrase.Clip(strings.Join(have, ", "), 200))
			byRegion[u.Region] = finding.New(diag.FindingUnknownRegion, text, route, diag.Region.Ref(u.Region))
			out = append(out, byRegion[u.Region])
		}
	}
	return out
}
