package hostcmd

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
)

// upgradeWarnings lists what is no mistake, but means something else to this release than to release 0.8.
// Whether it needs an edit depends on facts outside the mesh. There are none once every node is upgraded.
func upgradeWarnings(view *state.View) []string {
	isOlder := func(n *keyring.Node) bool {
		return !n.State.Final() && len(feature.Missing(feature.All().Names(), n.Features)) > 0
	}
	if !slices.ContainsFunc(slices.Collect(maps.Values(view.Keyring.Nodes)), isOlder) {
		return nil
	}

	config := view.Config
	return slices.Concat(stalenessWarnings(config), clientAddressWarnings(config), pullRequestWarnings(config),
		unnamedServiceWarnings(config), widenedBlockWarnings(view.Keyring), databaseWarnings(config),
		ingressWarnings(config), teamWarnings(config), userHeaderWarnings(config))
}

// warnOf returns a warning that ends with the affected names, or nothing if there are none.
func warnOf(affected []string, text string) []string {
	if len(affected) == 0 {
		return nil
	}
	return []string{text + ". This affects " + strings.Join(affected, ", ")}
}

func routesWhere(config *resource.Configuration, affected func(*resource.Route) bool) (refs []string) {
	for _, r := range config.Routes {
		if affected(r) {
			refs = append(refs, r.Ref().String())
		}
	}
	return refs
}

func stalenessWarnings(config *resource.Configuration) []string {
	routes := routesWhere(config, func(r *resource.Route) bool { return r.MaxStaleness == 0 })
	if len(routes) > 3 {
		routes = []string{phrase.Some(routes, 3)} // usually all routes
	}
	return warnOf(routes, "a route without max_staleness stops on a proxy that has been cut off for a day. If "+
		"it must outlast a longer outage, set a longer value")
}

func clientAddressWarnings(config *resource.Configuration) []string {
	if config.Settings != nil && len(config.Settings.TrustedProxies) > 0 {
		return nil
	}
	return warnOf(routesWhere(config, func(r *resource.Route) bool { return config.Policy.ReadsSourceIP(r.Name) }),
		"requests from a load balancer or an internal forward proxy that sends X-Forwarded-For match no allow and "+
			"every deny with ips, unless Settings has it in trusted_proxies")
}

func pullRequestWarnings(config *resource.Configuration) []string {
	var services []string
	for _, s := range config.AdminServices() {
		if slices.ContainsFunc(s.Tokens, func(t resource.PlatformToken) bool { return t.Jobs().PullRequests }) {
			services = append(services, s.Ref().String())
		}
	}
	return warnOf(services, "a job that a pull request can start cannot read the audit log or list users. If "+
		"one does, move it to a token rule for a protected branch")
}

func databaseWarnings(config *resource.Configuration) []string {
	opensAll := func(r *resource.Route) bool { return r.Postgres != nil && len(r.Postgres.Databases) == 0 }
	return warnOf(routesWhere(config, opensAll), "a route without postgres.databases opens every database on its "+
		"server. Replace any grant of pg_read_all_data, and set the field once every node is upgraded")
}

func ingressWarnings(config *resource.Configuration) []string {
	if config.Settings == nil {
		return nil
	}
	return warnOf(config.Settings.Ingresses, "with forward authentication, the ingress must add "+
		"Cache-Control: no-store to pages, or browsers still show them after a sign-out")
}

func teamWarnings(config *resource.Configuration) []string {
	named := resource.AdminEntries(config)
	for name := range config.Providers {
		named = append(named, config.Policy.Groups(name)...)
	}

	teams := slices.DeleteFunc(named, func(group string) bool {
		provider, path, _ := strings.Cut(group, "/")
		p := config.Providers[provider]
		return p == nil || p.Preset != resource.GitHub || !strings.Contains(path, "/")
	})
	slices.Sort(teams)
	return warnOf(slices.Compact(teams), "the members of a GitHub team's child teams count as its members, in "+
		"allow, deny and roles")
}

// widenedBlockWarnings lists the blocks whose address release 0.8 refuses at only one identity provider.
func widenedBlockWarnings(ring *keyring.Snapshot) (warnings []string) {
	users := ring.Revocations[keyring.RevokeSubject]
	for _, account := range slices.Sorted(maps.Keys(users)) {
		for _, a := range users[account].Addresses.List() {
			if !users[account].Block || a.AllProviders {
				continue
			}

			text := fmt.Sprintf("this release applies the block on %s to the address %s at all identity providers",
				account, a.Email)
			if len(a.Spared) > 0 {
				text += ", except for " + strings.Join(a.Spared, ", ")
			}
			warnings = append(warnings, text+". To block only the account, unblock it, and block it again with "+
				"--account-only")
		}
	}
	return warnings
}

// userHeaderWarnings lists the routes whose applications get a new name for some users.
func userHeaderWarnings(config *resource.Configuration) (warnings []string) {
	for _, r := range config.Routes {
		sendsUser := slices.Contains(slices.Collect(maps.Values(r.Assertion.ClaimHeaders)), "user")
		if sendsUser && len(r.IdentityProviders) > 1 {
			warnings = append(warnings, fmt.Sprintf("%s has several identity providers, so its user header is "+
				"PROVIDER/SUBJECT for a user without a verified email address. If the application knows such users by "+
				"their bare subject, rename their accounts", r.Ref()))
		}
	}
	return warnings
}

// unnamedServiceWarnings lists the routes that would admit a Service if it had no administrative role. This
// is no mistake unless the Service calls them, which the configuration does not show.
func unnamedServiceWarnings(config *resource.Configuration) (warnings []string) {
	for _, service := range config.AdminServices() {
		if service.HasOnlyAdminTokens() {
			continue
		}

		who := identity.Service(service.Name, service.Groups)
		names := func(rule policy.Item) bool {
			return slices.Contains(rule.Services, service.Name) ||
				slices.ContainsFunc(rule.Groups, func(group string) bool { return slices.Contains(who.Groups, group) })
		}
		routes := routesWhere(config, func(r *resource.Route) bool {
			return config.Policy.Closes(r.Name, who) && !slices.ContainsFunc(r.Allow, names)
		})
		if len(routes) > 0 {
			warnings = append(warnings, fmt.Sprintf("%s has an administrative role, so rules for any caller are "+
				"closed to it on %s. If it calls these routes, add {services: [%s]} to their allow rules",
				service.Ref(), strings.Join(routes, ", "), service.Name))
		}
	}
	return warnings
}
