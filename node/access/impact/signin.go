package impact

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/sideeffect"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
)

const remedy = ". Make sure that you have an owner's stored profile"

// samlEntityID matches the entity ID in SAML metadata, which distinguishes a change of provider from a
// routine certificate rotation.
var samlEntityID = lazy.MustCompile(`entityID=["'][^"']*`)

func (r *roleReview) addAbout(about resource.Ref, text string, objects ...string) {
	r.findings = append(r.findings, newFinding(diag.FindingAdminRole, about, text, objects...))
}

// causeFor returns the named Service if the change edits it, and otherwise the Settings.
func (r *roleReview) causeFor(service string) resource.Ref {
	ref := resource.Ref{Kind: "Service", Name: service}
	if r.Before.Document(ref).Hash != r.After.Document(ref).Hash {
		return ref
	}
	return cmp.Or(r.After.Settings, r.Before.Settings).Ref()
}

// checkOwnerSignIn reports changes that leave users with the owner role, but may prevent them from signing
// in.
func (r *roleReview) checkOwnerSignIn() {
	owners := map[string][]string{} // owner entries, keyed by provider
	for _, entry := range slices.Sorted(maps.Keys(r.after.people)) {
		if r.after.people[entry] == keyring.Owner {
			provider, _, _ := strings.Cut(strings.TrimPrefix(entry, resource.ConsoleEmailPrefix), "/")
			owners[provider] = append(owners[provider], entry)
		}
	}
	if len(owners) == 0 || len(r.before.people) == 0 {
		return
	}

	lockout := sideeffect.LockedRole.Ref(string(keyring.Owner))
	from, to := r.Before.Settings.Console.Hosts, r.After.Settings.Console.Hosts
	if !slices.ContainsFunc(from, func(host string) bool { return slices.Contains(to, host) }) {
		r.add(fmt.Sprintf("this change moves the console from %s to %s. SSO owners can sign in only at the new "+
			"address, which needs a DNS record and a certificate"+remedy,
			phrase.Some(from, namesShown), phrase.Some(to, namesShown)), lockout)
	}

	for _, name := range slices.Sorted(maps.Keys(owners)) {
		before, after := r.Before.Providers[name], r.After.Providers[name]
		if before == nil || after == nil {
			continue
		}

		if fields := changedIdentityFields(before, after, owners[name]); len(fields) > 0 {
			r.addAbout(after.Ref(), fmt.Sprintf("this change to %s affects how SSO owners (%s) are identified. "+
				"If it does not match the provider, they can be locked out"+remedy,
				strings.Join(fields, ", "), phrase.Some(owners[name], namesShown)), lockout)
		}
	}
}

// changedIdentityFields returns the changed fields that decide whether a user matches these role entries.
func changedIdentityFields(before, after *resource.IdentityProvider, entries []string) []string {
	var email, groups bool
	for _, entry := range entries {
		isEmail := strings.HasPrefix(entry, resource.ConsoleEmailPrefix)
		email, groups = email || isEmail, groups || !isEmail
	}

	drops := func(scopes ...string) bool { return asksFor(before, scopes) && !asksFor(after, scopes) }
	entityID := samlEntityID.Compiled().FindString
	a, b, x, y := before.OIDC, after.OIDC, before.SAML, after.SAML
	changed := map[string]bool{
		"oidc.issuer":           a.Issuer != b.Issuer,
		"oidc.client_id":        a.ClientID != b.ClientID,
		"oidc.email_claim":      email && cmp.Or(a.EmailClaim, "email") != cmp.Or(b.EmailClaim, "email"),
		"oidc.groups_claim":     groups && cmp.Or(a.GroupsClaim, "groups") != cmp.Or(b.GroupsClaim, "groups"),
		"oidc.groups_separator": groups && a.GroupsSeparator != b.GroupsSeparator,
		"oidc.scopes": groups && drops("groups", "read:org", a.GroupsClaim) ||
			email && drops("email", "user:email"),

		"saml.metadata":          entityID(x.Metadata) != entityID(y.Metadata),
		"saml.metadata_url":      x.MetadataURL != y.MetadataURL,
		"saml.entity_id":         x.EntityID != y.EntityID,
		"saml.name_id_format":    x.NameIDFormat != y.NameIDFormat,
		"saml.subject_attribute": x.SubjectAttribute != y.SubjectAttribute,
		"saml.email_attribute":   email && x.EmailAttribute != y.EmailAttribute,
		"saml.groups_attribute":  groups && x.GroupsAttribute != y.GroupsAttribute,
		"saml.groups_separator":  groups && x.GroupsSeparator != y.GroupsSeparator,
	}
	return slices.DeleteFunc(slices.Sorted(maps.Keys(changed)), func(f string) bool { return !changed[f] })
}

// asksFor reports whether a sign-in requests one of the scopes, explicitly or by default.
func asksFor(p *resource.IdentityProvider, scopes []string) bool {
	for _, requested := range [][]string{p.OIDC.Scopes, p.Special().Scopes} {
		if len(requested) > 0 {
			return slices.ContainsFunc(scopes, func(s string) bool { return slices.Contains(requested, s) })
		}
	}
	return slices.Contains(scopes, "email")
}

// checkTokenRules finds the Services that keep a role but accept a different set of jobs.
func (r *roleReview) checkTokenRules() {
	for _, name := range slices.Sorted(maps.Keys(r.after.services)) {
		if r.before.services[name] != "" && !maps.Equal(jobsOf(r.Before, name), jobsOf(r.After, name)) {
			r.addAbout(r.causeFor(name), fmt.Sprintf("this change affects which jobs can sign in as %s with the "+
				"%s role. A job whose token matches none of the new rules is locked out",
				name, r.after.services[name]))
		}
	}
}

// jobsOf returns the issuers and claims that a Service accepts for its role, regardless of their order.
func jobsOf(config *resource.Configuration, service string) map[string]bool {
	jobs := map[string]bool{}
	for _, rule := range config.AdminTokens(config.Services[service]) {
		claims := map[string][]string{}
		for name, values := range rule.Claims {
			claims[name] = slices.Sorted(slices.Values(values))
		}
		jobs[fmt.Sprintf("%q %q", rule.Issuer, claims)] = true
	}
	return jobs
}
