package resource

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
	"github.com/iapmesh/iapmesh/policy"
)

// ConsoleEmailPrefix marks an entry of a console role that names one person, as in
// email:google/ana@example.com. Group names can look like addresses, but provider names have no colon.
const ConsoleEmailPrefix = "email:"

// roleEntry is a parsed entry of RoleEntries.
type roleEntry struct {
	provider, name string
	isEmail        bool // otherwise name is a group
}

func parseRoleEntry(text string) (e roleEntry) {
	text, e.isEmail = strings.CutPrefix(text, ConsoleEmailPrefix)
	e.provider, e.name, _ = strings.Cut(text, "/")
	return e
}

func (e roleEntry) isValidEmail() bool {
	local, domain, _ := strings.Cut(e.name, "@")
	return e.provider != "" && e.provider != identity.ServiceProvider && local != "" && domain != "" &&
		!strings.Contains(e.name, "*")
}

// hasAddress reports whether the entry names the given provider and email address. Like policies, it ignores
// only ASCII case, because Unicode folding would equate the Kelvin sign with k.
func (e roleEntry) hasAddress(provider, address string) bool {
	return address != "" && e.provider == provider && spelling.Lower(e.name) == spelling.Lower(address)
}

// RoleEntries lists the groups (<idp>/<group>) and people (email:<idp>/<address>) that have a console role or
// edit a zone.
type RoleEntries []string

// AdminEntries returns the sorted entries of all console roles and of all zones' editors.
func AdminEntries(c *Configuration) (all RoleEntries) {
	if c.Settings != nil {
		all = c.Settings.Console.entries()
	}
	for _, editors := range c.DelegatedZones {
		all = append(all, editors.Groups...)
	}

	slices.Sort(all)
	return slices.Compact(all)
}

// AdminServices returns the Services that have a console role or edit a zone, sorted by name.
func (c *Configuration) AdminServices() []*Service { return c.servicesIn(AdminEntries(c)...) }

// closeToAdminServices keeps the Services that have a role out of the routes that do not name them. Their
// credentials exist to manage the mesh, and often belong to the job of every pull request.
func (c *Configuration) closeToAdminServices() {
	var names []string
	for _, s := range c.AdminServices() {
		names = append(names, s.Name)
	}
	c.Policy.RequireNaming(names, "Services with an administrative role that it does not name")
}

func (r RoleEntries) validate(field string) []error {
	var errs problems
	for _, text := range r {
		switch e := parseRoleEntry(text); {
		case e.isEmail && !e.isValidEmail(), e.name == "" && strings.Contains(text, "@"):
			errs.at(field, ": %.80q: write one person as email:PROVIDER/ADDRESS, such as "+
				"email:google/ana@example.com, or a group as PROVIDER/GROUP", text)
		case !e.isEmail && (e.provider == "" || e.name == "" || len(text) > 128):
			errs.at(field, ": group %.80q: must have the form PROVIDER/GROUP, and at most 128 bytes", text)
		}
	}
	return errs
}

// Groups returns the entries that name groups.
func (r RoleEntries) Groups() []string {
	return slices.DeleteFunc(slices.Clone(r), func(text string) bool { return parseRoleEntry(text).isEmail })
}

// HasGroupOf reports whether an entry names a group of an identity provider.
func (r RoleEntries) HasGroupOf(provider string) bool {
	return slices.ContainsFunc(r, func(text string) bool { return strings.HasPrefix(text, provider+"/") })
}

// Providers returns the entries' identity providers, sorted.
func (r RoleEntries) Providers() []string {
	found := map[string]bool{}
	for _, text := range r {
		found[parseRoleEntry(text).provider] = true
	}
	delete(found, identity.ServiceProvider)
	return slices.Sorted(maps.Keys(found))
}

// Matching returns the entries that match a user's groups or verified email address.
func (r RoleEntries) Matching(policies *policy.Set, who *identity.Identity) (found RoleEntries) {
	for _, text := range r {
		e := parseRoleEntry(text)
		if e.isEmail && e.hasAddress(who.Provider(), who.Email) ||
			!e.isEmail && policies.InGroup(who.Groups, text) {
			found = append(found, text)
		}
	}
	return found
}

// entries lists the entries of all roles, sorted.
func (c Console) entries() RoleEntries {
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(c.Viewers, c.Operators, c.Owners))))
}

// Groups lists the groups that have a console role, sorted.
func (c Console) Groups() []string { return c.entries().Groups() }

// Providers lists the identity providers whose users can have a console role, sorted.
func (c Console) Providers() []string { return c.entries().Providers() }

// EntriesFor returns the entries of all roles that match a user's groups or verified email address. The
// result is empty if the user has no console role.
func (c Console) EntriesFor(policies *policy.Set, who *identity.Identity) []string {
	return RoleEntries(slices.Concat(c.Viewers, c.Operators, c.Owners)).Matching(policies, who)
}

// roleMentions returns the names in one role's entries, for the spelling checks.
func roleMentions(field string, entries []string) (all []mention) {
	for _, text := range entries {
		name := spelling.Name{Kind: spelling.Group, Text: text}
		if e := parseRoleEntry(text); e.isEmail {
			name = spelling.Name{Kind: spelling.Email, Text: e.name}
		}
		all = append(all, mention{name, field})
	}
	return all
}

// missedPersonWarnings finds new entries that contain a known user's address, but match no known user.
func (r RoleEntries) missedPersonWarnings(policies *policy.Set, ch Change, old []string) (warnings []string) {
	for _, text := range r {
		if !strings.Contains(text, "@") || slices.Contains(old, text) {
			continue
		}

		e := parseRoleEntry(text)
		var verified, claimed, hasMembers bool
		for _, who := range ch.Known {
			verified = verified || e.hasAddress(who.Provider(), who.Email)
			claimed = claimed || e.hasAddress(who.Provider(), who.UnverifiedEmail)
			hasMembers = hasMembers || !e.isEmail && policies.InGroup(who.Groups, text)
		}

		switch {
		case e.isEmail && claimed && !verified:
			warnings = append(warnings, fmt.Sprintf("%q gives no known user a role, because %s has not "+
				"verified this address: verify it there, or use a group", text, e.provider))
		case !e.isEmail && verified && !hasMembers:
			warnings = append(warnings, fmt.Sprintf("%q names a group: to give the user with this "+
				"address a role, write %q", text, ConsoleEmailPrefix+text))
		}
	}
	return warnings
}

// customClaimWarnings finds roles that depend on an address from a custom claim, to which email_verified
// does not apply.
func (r RoleEntries) customClaimWarnings(providers map[string]*IdentityProvider) (warnings []string) {
	for _, text := range r {
		e := parseRoleEntry(text)
		if p := providers[e.provider]; e.isEmail && p != nil && cmp.Or(p.OIDC.EmailClaim, "email") != "email" {
			warnings = append(warnings, fmt.Sprintf("roles by email address trust the claim %q of %s "+
				"without verification: use groups if users or other tenants can set it", p.OIDC.EmailClaim, p.Name))
		}
	}
	return slices.Compact(warnings)
}
