package notice

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/token/claimrule"
	"github.com/iapmesh/iapmesh/node/resource"
)

// namesShown is the maximum number of routes or Services listed in one notice.
const namesShown = 8

// displacedServices finds the Services with an administrative role that take over the tokens of other
// Services at applications.
func (r *review) displacedServices() (notices []Notice) {
	for _, name := range slices.Sorted(maps.Keys(r.config.Services)) {
		s := r.config.Services[name]
		if !r.hasRole(s) {
			continue
		}

		if displaced := r.displacedBy(s); len(displaced) > 0 {
			notices = append(notices, Notice{s.Ref(), "at applications, jobs that match this administrative Service " +
				"lose the access of " + phrase.Some(displaced, namesShown) + ", which they also match",
				r.removeApplicationTokens(s)})
		}
	}
	return notices
}

// unusableTokens finds the Services that have only admin_only tokens, but that either have no role or are
// listed in a route's allow rules.
func (r *review) unusableTokens() (notices []Notice) {
	for _, name := range slices.Sorted(maps.Keys(r.config.Services)) {
		s := r.config.Services[name]
		if !s.HasOnlyAdminTokens() || r.hasKey(s) {
			continue
		}

		var listing []string
		for _, route := range r.config.Routes {
			for _, rule := range route.Allow {
				if slices.Contains(rule.Services, name) {
					listing = append(listing, route.Ref().String())
					break
				}
			}
		}

		switch {
		case !r.hasRole(s):
			notices = append(notices, Notice{s.Ref(), "its tokens are admin_only and it has no role, so they " +
				"give no access", "remove admin_only, or give one of its groups a role under console in Settings " +
				"or in a Zone's editors"})
		case len(listing) > 0:
			notices = append(notices, Notice{s.Ref(), "its tokens are admin_only, so they do not open " +
				phrase.Some(listing, namesShown), "allow a second Service with the same claims and no role"})
		}
	}
	return notices
}

func (r *review) hasKey(s *resource.Service) bool {
	for _, key := range r.keys.Keys {
		if key.Service == s.Name && key.CheckService(r.now) == nil {
			return true
		}
	}
	return false
}

func (r *review) hasRole(s *resource.Service) bool {
	who := identity.Service(s.Name, s.Groups)
	return len(resource.AdminEntries(r.config).Matching(r.config.Policy, &who)) > 0
}

// removeApplicationTokens returns instructions that make proxies ignore the Service's token rules.
func (r *review) removeApplicationTokens(s *resource.Service) string {
	var steps []string
	for i, t := range s.Tokens {
		switch {
		case t.AdminOnly:
		case len(r.config.AdminTokens(&resource.Service{Tokens: s.Tokens[i : i+1]})) > 0:
			steps = append(steps, fmt.Sprintf("set admin_only: true in tokens[%d]", i))
		default:
			steps = append(steps, fmt.Sprintf("move tokens[%d] to another Service", i))
		}
	}
	return strings.Join(steps, " and ")
}

// displacedBy returns the Services without a role whose tokens would be matched to s instead.
func (r *review) displacedBy(s *resource.Service) (displaced []string) {
	isDisplaced := func(rule resource.PlatformToken) bool {
		return slices.ContainsFunc(s.Tokens, func(t resource.PlatformToken) bool { return displaces(t, rule) })
	}
	for _, other := range r.config.Services {
		if slices.ContainsFunc(other.Tokens, isDisplaced) && !r.hasRole(other) {
			displaced = append(displaced, other.Ref().String())
		}
	}

	slices.Sort(displaced)
	return displaced
}

// displaces reports whether rule repeats every claim of other, and so takes over its tokens. Proxies choose
// the rule with the most claims, and reject the token if there is a tie.
func displaces(rule, other resource.PlatformToken) bool {
	if rule.AdminOnly || other.AdminOnly || rule.Issuer == "" || rule.Keys != other.Keys ||
		rule.KeysURL != other.KeysURL ||
		strings.TrimSuffix(rule.Issuer, "/") != strings.TrimSuffix(other.Issuer, "/") {
		return false
	}

	for claim, accepted := range other.Claims {
		if !slices.ContainsFunc(rule.Claims[claim], func(v string) bool { return claimrule.Fits(v, accepted) }) {
			return false
		}
	}
	return true
}
