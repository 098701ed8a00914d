package zonecheck

import (
	"cmp"
	"fmt"
	"maps"
	"net/url"
	"reflect"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/hostpattern"
	"github.com/iapmesh/iapmesh/policy"
)

// outOfBounds returns the parts of a route that its zone does not permit. In a private zone, a rule for
// anyone is closed, so a route may keep such a rule of its stored version, which may be nil.
func outOfBounds(e *resource.ZoneEditors, r, stored *resource.Route) (found resource.Violations) {
	refuse := func(field, value, what string, permitted []string) {
		found.Add(field, "Zone/%s does not permit %.100q (permitted %s: %s)", r.Zone, value, what, list(permitted))
	}

	for _, host := range r.Hosts {
		if !hostpattern.Covers(e.Hosts, host) {
			refuse("hosts", host, "hosts", e.Hosts)
		}
	}

	patterns := map[string][]string{}
	for _, u := range e.Upstreams {
		patterns[u.Region] = append(patterns[u.Region], u.To...)
	}
	regions := slices.Sorted(maps.Keys(patterns))
	for i, u := range r.Upstreams {
		at, err := url.Parse(u.URL)
		admits := func(pattern string) bool {
			return err == nil && hostpattern.MatchUpstream(pattern, at.Hostname())
		}

		switch field := fmt.Sprintf("upstreams[%d]", i); {
		case u.Region == "":
			found.Add(field+".region", "is required in Zone/%s (permitted regions: %s)", r.Zone, list(regions))
		case patterns[u.Region] == nil:
			refuse(field+".region", u.Region, "regions", regions)
		case !slices.ContainsFunc(patterns[u.Region], admits):
			refuse(field+".url", u.URL, "in "+u.Region, patterns[u.Region])
		}
	}

	for _, provider := range r.IdentityProviders {
		if !slices.Contains(e.IdentityProviders, provider) {
			refuse("identity_providers", provider, "identity providers", e.IdentityProviders)
		}
	}
	// Editors may name only the groups of permitted identity providers, because a rule that names a group
	// affects the sessions of that group's provider.
	for _, g := range groupsOf(r) {
		if !strings.Contains(g.name, "/") {
			found.Add(g.field, "write %.100q as PROVIDER/GROUP (permitted identity providers: %s)", g.name,
				list(e.IdentityProviders))
		} else if !slices.Contains(e.IdentityProviders, providerOf(g.name)) {
			refuse(g.field, g.name, "identity providers", e.IdentityProviders)
		}
	}

	for i, rule := range r.Allow {
		if rule.Anyone && !e.Public && !hasRule(stored, rule) {
			found.Add(fmt.Sprintf("allow[%d].anyone", i), "Zone/%s does not permit access without sign-in "+
				"(editors.public is false)", r.Zone)
		}
	}
	return found
}

// hasRule reports whether a route, which may be nil, has an allow rule that differs at most in its position.
func hasRule(r *resource.Route, rule policy.Item) bool {
	return r != nil && slices.ContainsFunc(r.Allow, func(other policy.Item) bool {
		other.Line = rule.Line
		return reflect.DeepEqual(other, rule)
	})
}

// Findings returns warnings for an owner about a change: routes that it leaves outside their zone's bounds,
// Ingresses that it opens to more users, and risky delegations. It ignores resources that the change does not
// affect.
func Findings(before, after *resource.Configuration, nodes []*keyring.Node) (out finding.List) {
	if len(after.DelegatedZones) == 0 {
		return nil
	}

	changed := func(ref resource.Ref) bool { return before.Document(ref).Hash != after.Document(ref).Hash }

	for _, name := range slices.Sorted(maps.Keys(after.DelegatedZones)) {
		zone, editors := resource.Ref{Kind: "Zone", Name: name}, after.DelegatedZones[name]
		isNew, zoneChanged := before.DelegatedZones[name] == nil, changed(zone)
		warn := func(ref resource.Ref, format string, args ...any) {
			objects := slices.Compact([]string{finding.Object(ref.String()), finding.Object(zone.String())})
			text := ref.String() + ": " + fmt.Sprintf(format, args...)
			out = append(out, finding.New(diag.FindingZoneBounds, text, objects...))
		}

		routes := 0
		for _, r := range after.Routes {
			if r.Zone != name || !zoneChanged && !changed(r.Ref()) || len(after.OwnerOnly(r)) > 0 {
				continue
			}

			routes++
			if found := outOfBounds(editors, r, r); len(found) > 0 { // a closed rule has its own finding
				warn(r.Ref(), "%s. The route stays in force, but editors can only correct or delete it. "+
					"If it belongs to an Ingress, the Ingress controller will update or delete it", found[0])
			}
		}

		if limit := cmp.Or(editors.MaxRoutes, defaultMaxRoutes); zoneChanged && routes > limit {
			warn(zone, "editors.max_routes is %d, but editors have %d routes. The routes stay in force, and "+
				"editors cannot add more", limit, routes)
		}
		if certifiesAllHosts(after) && (isNew || !certifiesAllHosts(before)) {
			warn(zone, "ACME requests a certificate for each host that editors add, so they could exhaust the "+
				"mesh's limit of about 150: set acme.hosts in Settings, with a wildcard for the zone")
		}

		var covered []string
		for _, n := range nodes {
			if zoneChanged && coversNode(editors, n) && !coversNode(before.DelegatedZones[name], n) {
				covered = append(covered, n.Name)
			}
		}
		if len(covered) > 0 {
			warn(zone, "editors.upstreams includes the addresses of nodes (%s), so editors could publish their ops "+
				"port and any other port that they do not advertise: exclude these addresses", list(covered))
		}
	}
	return slices.Concat(out, conflictFindings(before, after), openingFindings(before, after))
}

func certifiesAllHosts(c *resource.Configuration) bool {
	return c.Settings != nil && c.Settings.ACME != nil && len(c.Settings.ACME.Hosts) == 0
}
