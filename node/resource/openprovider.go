package resource

import (
	"fmt"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource/shorthand"
	"github.com/iapmesh/iapmesh/policy"
)

// personalGoogleDomain is the domain of the addresses that Google gives to anyone who signs up.
const personalGoogleDomain = "gmail.com"

// unnamedDomain stands for the email domains that no rule names.
const unnamedDomain = "stranger.invalid"

const outsideWorkspace = "accounts outside Google Workspace"

// openProviders returns the identity providers at which anyone can sign up, or may be able to, by name.
func (c *Configuration) openProviders() map[string]*IdentityProvider {
	open := map[string]*IdentityProvider{}
	for name, p := range c.Providers {
		if shorthand.OpenToAll(p.OIDC.Issuer) || manyTenants.MatchString(p.OIDC.Issuer) || p.isAuth0() {
			open[name] = p
		}
	}
	return open
}

// closeToStrangers closes the route's rules that admit any account of an open provider, and returns a hazard
// for each such provider. The rules still admit the users of other providers, and Services.
func (c *Configuration) closeToStrangers(r *Route, open map[string]*IdentityProvider) (found []Hazard) {
	if len(open) == 0 || c.Accepts(r.Ref(), diag.FindingOpenProvider) {
		return nil
	}

	for _, name := range r.IdentityProviders {
		p := open[name]
		if p == nil {
			continue
		}

		// A stranger can also have an address at a free mail service, which a rule may allow as a domain.
		public := c.exposure(r)
		anyAddress := c.Policy.CallerExposure(r.Name, policy.Stranger(unnamedDomain), public)
		freeMail := c.Policy.CallerExposure(r.Name, policy.Stranger(personalGoogleDomain), public)
		exposure := anyAddress.Join(freeMail)
		if len(exposure.Permits()) == 0 {
			return nil
		}

		// The subject is the issuer, because renaming a provider admits nobody new.
		h := p.strangerHazard(r.ruleNames(exposure.Permits()))
		if len(anyAddress.Permits()) == 0 {
			h.Problem = fmt.Sprintf("%s: anyone with an address at %s would get in through the identity provider %s",
				r.ruleNames(exposure.Permits()), personalGoogleDomain, p.Name)
			h.Remedy = "remove that domain, and list those users in emails"
		}
		h.Code, h.Resource, h.Subject, h.exposure = diag.FindingOpenProvider, r.Ref(), p.accountsURL(), exposure
		found = append(found, h)

		c.closeToAccounts(r, p, unnamedDomain, anyAddress.Permits())
		c.closeToAccounts(r, p, personalGoogleDomain, freeMail.Permits())
	}
	return found
}

// closeToAccounts closes the permits that admit a stranger with an address at the domain. Unless that is
// unnamedDomain, the closing applies only to users with such an address.
func (c *Configuration) closeToAccounts(r *Route, p *IdentityProvider, domain string, permits []string) {
	if p.isAuth0() {
		return
	}

	isGoogle := p.Product() == Google
	closing := policy.Closing{Permits: permits, Strangers: []identity.Identity{policy.Stranger(domain)},
		Reason: "accounts of " + p.Name, Code: diag.FindingOpenProvider}
	if isGoogle {
		closing.Reason = outsideWorkspace
	} else if domain != unnamedDomain {
		closing.Reason = "addresses at " + domain
	}

	closing.Callers = func(q *policy.Request) bool {
		who := &q.Principal
		return !q.Anonymous && who.Provider() == p.Name && (!isGoogle || lacksHostedDomain(who)) &&
			(domain == unnamedDomain || hasAddressAt(who, domain))
	}
	c.Policy.Close(r.Name, closing)
}

// strangerHazard returns the texts of the hazard for rules that admit any account of the provider. Google and
// Auth0 can restrict who signs in, which the mesh cannot see, so their stored rules are kept.
func (p *IdentityProvider) strangerHazard(rules string) Hazard {
	admits := fmt.Sprintf("%s: any account of the identity provider %s would get in", rules, p.Name)
	group := fmt.Sprintf("allow a group instead, such as allow: [{groups: [%s/GROUP]}]", p.Name)
	switch {
	case p.isAuth0():
		return Hazard{Remedy: group, Problem: admits + ", and anyone can sign up there unless sign-ups and " +
			"social connections are disabled in Auth0"}
	case p.Product() == Google:
		return Hazard{
			Problem:  admits + ", and anyone can create one unless the Google app's audience is Internal",
			Remedy:   "allow your domain instead, such as allow: [{domains: [example.com]}]",
			ClosedTo: outsideWorkspace}
	}
	return Hazard{Problem: admits + ", and anyone can create one", Remedy: group, Closed: true}
}

// lacksHostedDomain reports whether a Google user signed in without the claim hd, which only Workspace
// accounts have. Sessions do not store the claim, but without it, a sign-in trusts no address other than
// Gmail's.
func lacksHostedDomain(who *identity.Identity) bool {
	return who.Email == "" || hasAddressAt(who, personalGoogleDomain)
}

func hasAddressAt(who *identity.Identity, domain string) bool {
	return strings.HasSuffix(strings.ToLower(who.Email), "@"+domain)
}

// isAuth0 reports whether the provider is an Auth0 tenant. A tenant allows sign-ups by default, and the mesh
// cannot tell whether they have been disabled. A custom domain is recognized only by the preset.
func (p *IdentityProvider) isAuth0() bool {
	u, err := url.Parse(p.accountsURL())
	return p.Preset == presetAuth0 || err == nil && strings.HasSuffix(u.Hostname(), ".auth0.com")
}

// accountsURL returns the normalized URL that identifies the provider's set of accounts: the issuer or, for
// SAML, the metadata URL.
func (p *IdentityProvider) accountsURL() string {
	text := p.OIDC.Issuer
	if p.UsesSAML() {
		text = p.SAML.MetadataURL
	}
	return strings.TrimSuffix(strings.ToLower(text), "/")
}
