package configedit

import (
	"cmp"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

// Grant adds an allow rule for a group or a person. accounts is required if the route has accounts.
//
// Any matching rule grants access, so a plain rule would bypass the requirements of the other rules. The new
// rule therefore gets the strictest mfa, acr and devices of the existing rules. If that is not possible,
// Grant fails.
func Grant(
	config *resource.Configuration, r *resource.Route, name string, accounts []string,
) (edited *resource.Route, notes []string, err error) {
	who := parseGrantee(name)
	if err := who.check(config, r); err != nil {
		return nil, nil, err
	}
	if r.Gateway() != "" && len(accounts) == 0 {
		return nil, nil, invalid("accounts", "enter the accounts that they may use")
	}
	for _, p := range cedarPermits(config, r.Name) {
		if readsSignIn.MatchString(p.Cedar) {
			return nil, nil, fault.New(fault.Invalid, "the Cedar policy %s has an MFA or device requirement that "+
				"a new rule would bypass: edit that policy or the route as YAML", p.ID)
		}
	}

	rule, err := strictest(r.Allow)
	if err != nil {
		return nil, nil, err
	}
	if rule.MFA != 0 || len(rule.ACR)+len(rule.Devices) > 0 {
		notes = append(notes, "The new rule inherits the strictest MFA and device requirements of this route.")
	}
	if slices.ContainsFunc(r.Allow, hasOtherLimits) {
		notes = append(notes, "Other rules of this route are limited by method, path, address, time, tool or "+
			"server. The new rule has none of these limits.")
	}
	if who.kind == spelling.Email && len(r.IdentityProviders) > 1 {
		notes = append(notes, "The new rule accepts this verified address from each of the route's identity "+
			"providers: "+strings.Join(r.IdentityProviders, ", ")+".")
	}

	*who.listIn(&rule) = []string{who.name}
	if len(accounts) > 0 {
		rule.Accounts = accounts
	}
	next := *r
	if !slices.ContainsFunc(r.Allow, func(old policy.Item) bool {
		named := slices.ContainsFunc(*who.listIn(&old), who.matcher(config.Policy))
		*who.listIn(&old), old.Line = *who.listIn(&rule), 0
		return named && reflect.DeepEqual(old, rule)
	}) {
		next.Allow = append(slices.Clone(r.Allow), rule)
	}
	return &next, notes, nil
}

// readsSignIn matches the Cedar attributes that describe how a user signed in.
var readsSignIn = lazy.MustCompile(`(\.|has "?|\[")(mfaAge|authAge|amr|acr|devices)\b`) // never modified

func hasOtherLimits(rule policy.Item) bool {
	return !rule.Until.IsZero() ||
		len(slices.Concat(rule.Methods, rule.Paths, rule.IPs, rule.Hours, rule.Tools, rule.Servers)) > 0
}

// strictest returns a rule whose mfa, acr and devices satisfy all the rules.
func strictest(rules []policy.Item) (out policy.Item, err error) {
	for _, rule := range rules {
		if rule.MFA != 0 && (out.MFA == 0 || rule.MFA < out.MFA) {
			out.MFA = rule.MFA
		}
		if !narrow(&out.ACR, rule.ACR) || !narrow(&out.Devices, rule.Devices) {
			return out, fault.New(fault.Invalid, "the rules of this route require different devices or "+
				"authentication classes: edit the route as YAML to choose which apply to the new rule")
		}
	}
	return out, nil
}

// narrow intersects two lists of alternatives, where an empty list accepts anything. It reports whether
// anything is still accepted.
func narrow(accepted *[]string, other []string) bool {
	if len(other) == 0 {
		return true
	}

	*accepted = slices.DeleteFunc(slices.Clone(other), func(value string) bool {
		return len(*accepted) > 0 && !slices.Contains(*accepted, value)
	})
	return len(*accepted) > 0
}

// cedarPermits lists the permits that apply to a route, other than its own allow rules.
func cedarPermits(config *resource.Configuration, route string) []policy.Policy {
	return slices.DeleteFunc(config.Policy.RoutePolicies(route), func(p policy.Policy) bool {
		return p.Forbid || strings.HasPrefix(p.ID, route+"#")
	})
}

// Revoke removes a group or a person from a route's allow rules. A rule that loses its last name is removed
// too, and deny rules are kept, so no one gains access. The notes describe what may still grant the users
// access, and are returned even if there is an error.
func Revoke(
	config *resource.Configuration, r *resource.Route, name string,
) (edited *resource.Route, notes []string, err error) {
	who := parseGrantee(name)
	same := who.matcher(config.Policy)

	next, found := *r, false
	next.Allow = nil
	for _, rule := range r.Allow {
		if list := who.listIn(&rule); slices.ContainsFunc(*list, same) {
			found = true
			*list = slices.DeleteFunc(slices.Clone(*list), same)
			if len(*list) == 0 {
				continue
			}
		}
		next.Allow = append(next.Allow, rule)
	}

	notes = remainingAccess(config, &next, who)
	if !found {
		return nil, notes, invalid("group", "no allow rule of %s names this %s", r.Name, who.kind)
	}
	return &next, notes, nil
}

func remainingAccess(config *resource.Configuration, r *resource.Route, who grantee) (notes []string) {
	const listed = 5

	users, are, keep := who.name, "is", "keeps"
	if who.kind == spelling.Group {
		users, are, keep = "Members of "+who.name, "are", "keep"
	}

	var others, policies []string
	for i, rule := range r.Allow {
		if rule.Anyone || rule.Authenticated {
			notes = append(notes, fmt.Sprintf("%s %s still allowed by allow rule %d, which applies "+
				"to all users.", users, are, i+1))
		}
		others = append(others, slices.Concat(rule.Groups, rule.Domains, rule.Emails, rule.Users)...)
	}

	for _, p := range cedarPermits(config, r.Name) {
		policies = append(policies, p.ID)
	}
	if len(policies) > 0 {
		notes = append(notes, fmt.Sprintf("%s may still be allowed by these Cedar policies, which "+
			"this form does not change: %s.", users, phrase.Some(policies, listed)))
	}
	if len(others) > 0 {
		notes = append(notes, fmt.Sprintf("%s %s their access if they also match another allow "+
			"rule: %s.", users, keep, phrase.Some(others, listed)))
	}
	if routes := otherRoutesOnHost(config, r); len(routes) > 0 {
		notes = append(notes, fmt.Sprintf("%s may still be allowed by other routes on the same host, which "+
			"this form does not change: %s.", users, phrase.Some(routes, listed)))
	}
	return notes
}

// otherRoutesOnHost lists the routes that share a host with r and have any allow rule or permit, in the form
// "api (/api)".
func otherRoutesOnHost(config *resource.Configuration, r *resource.Route) (names []string) {
	for _, other := range config.Routes {
		if other.Name == r.Name || !shareHost(r, other) ||
			len(other.Allow)+len(cedarPermits(config, other.Name)) == 0 {
			continue
		}

		where := cmp.Or(other.Path, "/")
		if port := other.TCPPort(); port != "" {
			where = "port " + port
		}
		names = append(names, other.Name+" ("+where+")")
	}
	return names
}
