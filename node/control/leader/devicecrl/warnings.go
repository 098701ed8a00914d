package devicecrl

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Warnings returns a warning for each authority whose devices fail all new checks, whose CRLs are incomplete,
// or whose CRLs could not be fetched for WarnAfter. The first condition is derived from the replicated state,
// so any leader reports it.
func (f *Fetcher) Warnings(v *state.View) (out []*iapmeshv1.Warning) {
	f.mu.Lock()
	defer f.mu.Unlock()
	now := f.cfg.Writer.Now()

	for _, name := range slices.Sorted(maps.Keys(v.Config.DeviceAuthorities)) {
		a, last := v.Config.DeviceAuthorities[name], f.attempts[name]
		var text string
		var routes []string
		switch refused := refusals(v, a, now); {
		case len(refused) > 0:
			routes = routesRequiring(v, name)
			text = "new device checks for " + name + " fail" + whichAffects(routes) + ": " +
				strings.Join(slices.Concat(refused, last.gaps), "; ")
		case len(last.gaps) > 0:
			text = "revoked devices from " + name + " may still have access: " + strings.Join(last.gaps, "; ")
		case len(last.problems) > 0 && now.Sub(last.failingSince) >= WarnAfter:
			text = "the mesh is not receiving CRL updates for " + name
		default:
			continue
		}

		if len(last.problems) > 0 {
			text += ". The leader's last attempt: " + strings.Join(last.problems, "; ")
		}
		out = append(out, &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_DEVICE_CRL, Subject: name,
			Text: text, Since: state.Stamp(last.failingSince), Objects: diag.Route.Refs(routes...)})
	}
	return out
}

// refusals returns the reason for each of an authority's CAs whose devices currently fail all new checks.
func refusals(v *state.View, a *resource.DeviceAuthority, now time.Time) (out []string) {
	for _, ca := range casOf(v, a) {
		if err := v.CheckDeviceCRL(&ca, now); err != nil {
			out = append(out, err.Error())
		}
	}
	return out
}

// routesRequiring returns the routes on which an allow rule or a forbid requires the authority.
func routesRequiring(v *state.View, authority string) (routes []string) {
	for _, r := range v.Config.Routes {
		var required []string
		for _, rule := range r.Allow {
			required = append(required, rule.Devices...)
		}
		for _, req := range v.Config.Policy.Requirements(r.Name) {
			required = append(required, req.Devices...)
		}

		if slices.Contains(required, authority) {
			routes = append(routes, r.Name)
		}
	}

	slices.Sort(routes)
	return routes
}

func whichAffects(routes []string) string {
	if len(routes) == 0 {
		return ""
	}
	return fmt.Sprintf(", which affects %s (%s)", phrase.Count(len(routes), "route"), some(routes))
}
