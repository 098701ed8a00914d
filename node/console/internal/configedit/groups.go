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
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/shorthand"
	"github.com/iapmesh/iapmesh/policy"
)

// Grant adds allow rules for the grantees in text; see [shorthand.ParseGrantees]. accounts is required if the
// route has accounts.
//
// Any matching rule grants access, so a plain rule would bypass the requirements of the other rules. The new
// rule therefore gets the strictest mfa, acr and devices of the existing rules. If that is not possible,
// Grant fails.
func Grant(
	config *resource.Configuration, r *resource.Route, text string, accounts []string,
) (edited *resource.Route, notes []string, err error) {
	grantees, err := newGrantees(config, r, text)
	if err != nil {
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
	if len(accounts) > 0 {
		rule.Accounts = accounts
	}

	missing := slices.DeleteFunc(grantees, func(g shorthand.Grantee) bool {
		return slices.ContainsFunc(r.Allow, func(old policy.Item) bool {
			return isNamedIn(g, old, config.Policy) && reflect.DeepEqual(conditionsOf(old), rule)
		})
	})
	added := rulesFor(missing, rule)

	next := *r
	next.Allow = slices.Concat(r.Allow, added)
	return &next, append(notes, RuleNotes(r, added)...), nil
}

// conditionsOf returns a rule without its grantees and its position.
func conditionsOf(rule policy.Item) policy.Item {
	rule.Domains, rule.Groups, rule.Emails, rule.Users = nil, nil, nil, nil
	rule.Authenticated, rule.Line = false, 0
	return rule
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

// PermitIDs lists the Cedar policies that may allow access to a route, in addition to its allow rules.
func PermitIDs(config *resource.Configuration, route string) (ids []string) {
	for _, p := range cedarPermits(config, route) {
		ids = append(ids, p.ID)
	}
	return ids
}

// Revoke removes the grantees in text from a route's allow rules, and fails unless the rules name all of
// them. A rule that loses its last grantee is removed too, and deny rules are kept, so no one gains access.
// The notes describe what may still grant the users access, and are returned even if a grantee is not named.
func Revoke(
	config *resource.Configuration, r *resource.Route, text string,
) (edited *resource.Route, notes []string, err error) {
	// Look for a listed name first, because YAML can hold names that the parser would read differently.
	grantees := slices.DeleteFunc(Grantees(r), func(g shorthand.Grantee) bool {
		return strings.TrimSpace(g.String()) != text
	})
	if len(grantees) == 0 {
		if grantees, err = shorthand.ParseGrantees(text, r.IdentityProviders); err != nil {
			return nil, nil, &FieldError{granteeField, err}
		}
	}

	next := *r
	for _, g := range grantees {
		next.Allow = without(next.Allow, g, config.Policy)
	}

	notes = remainingAccess(config, &next, grantees)
	for _, g := range grantees {
		namesIt := func(rule policy.Item) bool { return isNamedIn(g, rule, config.Policy) }
		switch {
		case slices.ContainsFunc(r.Allow, namesIt):
		case g.Kind == shorthand.Everyone:
			return nil, notes, invalid(granteeField, "no allow rule of %s is for everyone who can sign in", r.Name)
		default:
			return nil, notes, invalid(granteeField, "no allow rule of %s names the %s %.80q", r.Name, g.Kind, g.Name)
		}
	}
	return &next, notes, nil
}

// without returns the rules without a grantee. It drops a rule that would be left with only its conditions.
func without(rules []policy.Item, g shorthand.Grantee, policies *policy.Set) (kept []policy.Item) {
	for _, rule := range rules {
		if !isNamedIn(g, rule, policies) {
			kept = append(kept, rule)
			continue
		}
		if g.Kind == shorthand.Everyone {
			continue
		}

		names := namesIn(&rule, g.Kind)
		*names = slices.DeleteFunc(slices.Clone(*names), matcher(g, policies))
		if len(*names) > 0 {
			kept = append(kept, rule)
		}
	}
	return kept
}

// subjectOf returns the words with which a sentence about the grantees begins, and the verbs that agree.
func subjectOf(grantees []shorthand.Grantee) (users, beVerb, keepVerb string) {
	switch g := grantees[0]; {
	case len(grantees) > 1:
		return "These users", "are", "keep"
	case g.Kind == shorthand.Everyone:
		return "Users", "are", "keep"
	case g.Kind == shorthand.Domain:
		return "Users at " + g.Name, "are", "keep"
	case g.Kind == shorthand.Group:
		return "Members of " + g.Name, "are", "keep"
	default:
		return g.Name, "is", "keeps"
	}
}

func remainingAccess(
	config *resource.Configuration, r *resource.Route, removed []shorthand.Grantee,
) (notes []string) {
	const listed = 5
	users, beVerb, keepVerb := subjectOf(removed)

	var others []string
	for i, rule := range r.Allow {
		if rule.Anyone || rule.Authenticated {
			notes = append(notes, fmt.Sprintf("%s %s still allowed by allow rule %d, which applies "+
				"to all users.", users, beVerb, i+1))
		}
		for _, g := range removed {
			_, domain, _ := strings.Cut(g.Name, "@")
			if g.Kind == shorthand.Email &&
				isNamedIn(shorthand.Grantee{Kind: shorthand.Domain, Name: domain}, rule, config.Policy) {
				notes = append(notes, fmt.Sprintf("%s is still allowed by allow rule %d, which applies to all "+
					"users at %s.", g.Name, i+1, domain))
			}
		}
		others = append(others, slices.Concat(rule.Groups, rule.Domains, rule.Emails, rule.Users)...)
	}

	if policies := PermitIDs(config, r.Name); len(policies) > 0 {
		notes = append(notes, fmt.Sprintf("%s may still be allowed by these Cedar policies, which "+
			"this form does not change: %s.", users, phrase.Some(policies, listed)))
	}
	if len(others) > 0 {
		notes = append(notes, fmt.Sprintf("%s %s their access if they also match another allow "+
			"rule: %s.", users, keepVerb, phrase.Some(others, listed)))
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
