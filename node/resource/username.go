package resource

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
)

// Username specifies how a provider's users get the name by which applications know them. At most one field
// may be set.
type Username struct {
	// Claim names the claim or SAML attribute that holds the name, such as preferred_username.
	Claim string `json:"claim,omitempty" yaml:"claim"`
	// Domain takes the name from a verified email address in this domain: ana@DOMAIN has the name ana.
	Domain string `json:"domain,omitempty" yaml:"domain"`
}

// usernameClaim is the value in claim_headers that sends the username.
const usernameClaim = "username"

// validUsername leaves out the characters to which applications give a meaning, such as the comma in a list
// or the colon in Kubernetes's system:admin.
var validUsername = lazy.MustCompile(`^[A-Za-z0-9_][A-Za-z0-9._@+'-]{0,63}$`)

// UsernameAt returns the name by which a route's application knows a caller. If the route needs a username
// and the user has none, it returns the reason instead, which may be shown to the user. Both results are
// empty if the route sends no username, and for a service.
func (c *Configuration) UsernameAt(route *Route, who *identity.Identity) (name, why string) {
	source := c.usernameSource(route, who)
	switch {
	case source == Username{}:
		return "", ""
	case source.Claim != "":
		if name = who.Claims[source.Claim]; name == "" {
			return "", "the sign-in has no claim " + source.Claim + " that can be used as a name"
		}
	default:
		// The mesh treats addresses as case-insensitive, so one person must get one name in any spelling.
		var domain string
		if name, domain, _ = strings.Cut(spelling.Lower(who.Email), "@"); domain != source.Domain {
			return "", "the sign-in has no verified email address at " + source.Domain
		}
	}

	if !validUsername.MatchString(name) {
		return "", fmt.Sprintf("%.64q is not a valid username, which has only ASCII letters, digits and "+
			"the characters ._@+'-", name)
	}
	if namesAccount(systemAccounts, spelling.Lower(name)) {
		return "", fmt.Sprintf("the username %q is reserved for a system account", name)
	}
	return name, ""
}

// usernameSource returns where the caller's username comes from, or the zero value if the route sends none
// for this caller.
func (c *Configuration) usernameSource(route *Route, who *identity.Identity) Username {
	if !route.SendsUsername() {
		return Username{}
	}
	if p := c.Providers[who.Provider()]; p != nil && route.Takes(p.Name) {
		return p.Username
	}
	return Username{}
}

// LacksUsername returns the reason why the route refuses a user, if the identity proves it. Predictions also
// ask about hypothetical users and old sign-ins, where an absent claim or address proves nothing. A proxy
// refuses those too.
func (c *Configuration) LacksUsername(route *Route, who *identity.Identity) string {
	switch source := c.usernameSource(route, who); {
	case source == Username{},
		source.Claim != "" && who.Claims[source.Claim] == "",
		source.Domain != "" && (who.Email+who.UnverifiedEmail == "" || strings.HasSuffix(who.Email, ".invalid")):
		return ""
	}

	_, why := c.UsernameAt(route, who)
	return why
}

// SendsUsername reports whether one of the route's claim_headers carries the username.
func (r *Route) SendsUsername() bool {
	for _, claim := range r.Assertion.ClaimHeaders {
		if claim == usernameClaim {
			return true
		}
	}
	return false
}

// sendsBareNames reports whether the application receives names that do not identify their provider.
func (r *Route) sendsBareNames() bool { return r.Assertion.BareGroups || r.SendsUsername() }

func (p *IdentityProvider) validateUsername() error {
	switch u := p.Username; {
	case u.Claim != "" && u.Domain != "":
		return diag.FieldError("username", ": set either claim or domain")
	case u.Domain != "" && !isOneDomain(u.Domain):
		return diag.FieldError("username.domain", " %.80q: must be one domain in lower case, such as example.com",
			u.Domain)
	case u.Claim == "":
		return nil
	case !isOneClaim(u.Claim):
		return diag.FieldError("username.claim", " %.80q: must be the name of one claim", u.Claim)
	case p.whyNoAccountClaims() != "":
		return diag.FieldError("username.claim", ": %s. Set username.domain instead", p.whyNoAccountClaims())
	}
	return nil
}

func (r *Route) validateBareNames(p *problems) {
	for _, use := range []struct {
		set         bool
		field, what string
	}{
		{r.SendsUsername(), "assertion.claim_headers", "a username"},
		{r.Assertion.BareGroups, "assertion.bare_groups", "a group name"},
	} {
		if use.set && len(r.IdentityProviders) != 1 {
			p.at(use.field, ": %s is unique only within one identity provider, so identity_providers must "+
				"have exactly one entry", use.what)
		}
	}

	// Without the prefix, a provider's group could be named system:masters.
	if r.Assertion.BareGroups && (r.Kubernetes != nil || r.ImpersonatedClaim() != "") {
		p.at("assertion.bare_groups", ": cannot be used with Kubernetes impersonation, because a group of the "+
			"identity provider could pass for one of the cluster's system groups")
	}
}

// checkUsernames checks that the provider of each route that sends a username defines one.
func (c *Configuration) checkUsernames() (errs []error) {
	for _, r := range c.Routes {
		if !r.SendsUsername() || len(r.IdentityProviders) != 1 {
			continue
		}

		if p := c.Providers[r.IdentityProviders[0]]; p != nil && p.Username == (Username{}) {
			errs = append(errs, r.Ref().errorf(fault.Invalid, "%w", diag.FieldError("assertion.claim_headers",
				": users of %s have no username. An owner must set username: {claim: CLAIM} or {domain: DOMAIN} "+
					"in %s", p.Name, p.Ref())))
		}
	}
	return errs
}

// reviewUsernames warns about changes that let one person take another's name in an application. Each warning
// appears once, with the change, because the mesh cannot tell whether the risk is real.
func (c *Configuration) reviewUsernames(ch Change) (out finding.List) {
	for _, name := range slices.Sorted(maps.Keys(c.Providers)) {
		p := c.Providers[name]
		if !ch.Changed(p.Ref()) {
			continue
		}

		var was Username
		if ch.Before != nil && ch.Before.Providers[name] != nil {
			was = ch.Before.Providers[name].Username
		}
		if p.Username == was {
			continue
		}

		if claim := p.Username.Claim; claim != "" && claim != "sub" {
			out = append(out, finding.About(diag.FindingNotice, p.Ref(), fmt.Sprintf("username.claim: if users "+
				"can edit %s at the identity provider, they can impersonate each other in applications. Make sure "+
				"that only administrators can change it", claim))...)
		}
		if was != (Username{}) && p.Username != (Username{}) {
			out = append(out, finding.About(diag.FindingNotice, p.Ref(), "username: if this changes a user's "+
				"name, applications will treat them as a new user, or as whoever had that name before")...)
		}
	}
	return append(out, c.mixedProviders(ch)...)
}

// mixedProviders warns if a changed route sends bare names to an application that gets them from a different
// provider through another route. It cannot refuse, because one upstream may serve several applications.
func (c *Configuration) mixedProviders(ch Change) (out finding.List) {
	routes := slices.DeleteFunc(slices.Clone(c.Routes), func(r *Route) bool { return !r.sendsBareNames() })
	byApplication := map[applicationKey][]*Route{}
	for _, r := range routes {
		own, _ := applicationKeys(c, r)
		for _, key := range own {
			byApplication[key] = append(byApplication[key], r)
		}
	}

	for _, r := range routes {
		if !ch.Changed(r.Ref()) {
			continue
		}

		var sharing []*Route
		_, matching := applicationKeys(c, r)
		for _, key := range matching {
			sharing = append(sharing, byApplication[key]...)
		}

		i := slices.IndexFunc(sharing, func(other *Route) bool {
			return !slices.Equal(other.IdentityProviders, r.IdentityProviders)
		})
		if i >= 0 {
			out = append(out, finding.About(diag.FindingNotice, r.Ref(), fmt.Sprintf("assertion: %s seems to lead "+
				"to the same application, but sends it the names of another identity provider. The application "+
				"cannot tell apart two users or groups with the same name: use one provider for both routes",
				sharing[i].Ref()))...)
		}
	}
	return out
}
