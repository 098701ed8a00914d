// Package oauth2proxy converts an oauth2-proxy configuration file to a setup.Plan.
//
// The plan never allows more than the file did. An option that widens access and has no equivalent is
// omitted. The plan gets no access rule at all, so that the user must specify one, if an option that may
// restrict access has no equivalent, an option is unknown, or an ingress may hold the real rule.
//
// Option names, defaults and semantics follow oauth2-proxy 7.15
// (https://oauth2-proxy.github.io/oauth2-proxy/configuration/overview, and pkg/apis/options in its source).
package oauth2proxy

import (
	"cmp"
	"errors"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/setup"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
	"github.com/iapmesh/iapmesh/node/resource"
)

// Note describes an option that could not be fully converted.
type Note struct {
	Option string `json:"option"`
	Why    string `json:"why"`
	// Restricts indicates that the option may deny users whom the mesh would allow.
	Restricts bool `json:"restricts,omitempty"`
}

type converter struct {
	*options
	plan  *setup.Plan
	kind  string // value of the "provider" option
	notes []Note
}

// Convert fills in the empty fields of p from an oauth2-proxy configuration file and the files that it
// references. environ is the process environment, which is checked because oauth2-proxy's environment
// variables override its file. All errors are of kind Invalid.
func Convert(data []byte, environ []string, p *setup.Plan) ([]Note, error) {
	o, err := parse(data)
	if err != nil {
		return nil, err
	}

	c := &converter{options: o, plan: p, kind: cmp.Or(o.text("provider"), "google")}
	groups := c.provider()
	c.client()
	access := c.access(groups)
	c.public()
	c.upstreams()
	c.ingress()
	c.headers()
	c.listener()
	c.session()
	c.reportUnread(environ)

	if !slices.ContainsFunc(c.notes, func(n Note) bool { return n.Restricts }) {
		p.Details.Access = access
	}
	slices.SortStableFunc(c.notes, func(a, b Note) int { return strings.Compare(a.Option, b.Option) })
	return c.notes, errors.Join(o.errs...)
}

func (c *converter) note(option, why string) {
	c.notes = append(c.notes, Note{Option: option, Why: why})
}

func (c *converter) restricts(option, why string) {
	c.notes = append(c.notes, Note{Option: option, Why: why, Restricts: true})
}

// fill sets a field of the plan, unless a command-line flag has already set it.
func fill(field *string, value string) { *field = cmp.Or(*field, value) }

// provider converts the identity provider options. It returns the allowed groups, or an empty list if no
// group membership is required.
func (c *converter) provider() (groups []string) {
	p, d := c.plan, &c.plan.Details
	preset, issuer := setup.OtherProvider, ""
	switch c.kind {
	case "google":
		preset = resource.Google
		// Custom endpoints mean that the provider is not Google, so Google must not receive the client secret.
		if c.has("login_url") || c.has("redeem_url") {
			preset = setup.OtherProvider
		}
	case "github":
		preset, issuer, groups = resource.GitHub, c.gitHubServer(), c.gitHubGroups()
	case "oidc":
		issuer, groups = c.openID(), c.list("allowed_groups")
	case "gitlab":
		issuer, groups = c.openID(), c.list("gitlab_groups")
	case "keycloak-oidc":
		preset, issuer = resource.Keycloak, c.openID()
		d.GroupsClaim = cmp.Or(d.GroupsClaim, "groups") // the Keycloak preset uses roles as groups
		groups = c.keycloakGroups()
	case "entra-id":
		preset, issuer, groups = "entra", c.openID(), c.list("allowed_groups")
		c.tenants(issuer)
	default:
		issuer = c.text("oidc_issuer_url")
		c.restricts("provider", "only google, github, gitlab, oidc, keycloak-oidc and entra-id are supported")
	}

	if p.Provider != "" && p.Provider != preset || p.Issuer != "" && issuer != "" && p.Issuer != issuer {
		c.restricts("provider", "the flags specify a different provider, which may have different users")
	}
	fill(&p.Provider, preset)
	fill(&p.Issuer, issuer)

	if d.Scopes = strings.Fields(c.text("scope")); c.kind == "google" && len(d.Scopes) > 0 &&
		!slices.Contains(d.Scopes, "openid") {
		d.Scopes = append(d.Scopes, "openid")
	}
	if len(groups) > 0 && c.kind != "github" {
		d.ExactGroups = true
		if len(d.Scopes) == 0 && c.has("allowed_groups") && c.kind != "entra-id" { // Entra ID has no such scope
			d.Scopes = []string{"openid", "email", "profile", "groups"}
		}
	}
	return groups
}

// openID converts the options common to all OpenID Connect providers and returns the issuer.
func (c *converter) openID() string {
	c.claims()
	if c.flag("skip_claims_from_profile_url", false) {
		c.restricts("skip_claims_from_profile_url", "the mesh fetches missing claims from the userinfo endpoint")
	}
	discovers := !c.flag("skip_oidc_discovery", false)
	if !discovers {
		c.restricts("skip_oidc_discovery", "the mesh reads all endpoints from the issuer's discovery document")
	}
	for _, name := range []string{"login_url", "redeem_url", "profile_url", "oidc_jwks_url"} {
		if discovers && c.text(name) != "" {
			c.note(name, "this endpoint comes from the discovery document, as it did for oauth2-proxy")
		}
	}
	return c.text("oidc_issuer_url")
}

// claims converts the options that name the email and groups claims. For GitLab, oauth2-proxy ignores these
// options and reads the standard claims from the userinfo endpoint.
func (c *converter) claims() {
	d := &c.plan.Details
	emailOption := ""
	for _, o := range []struct {
		name, usual string
		to          *string
	}{
		{"oidc_groups_claim", "groups", &d.GroupsClaim},
		{"user_id_claim", "email", &d.EmailClaim},
		{"oidc_email_claim", "email", &d.EmailClaim}, // the last one wins
	} {
		switch claim := c.text(o.name); {
		case claim == "" || claim == o.usual:
		case c.kind == "gitlab":
			c.note(o.name, "the mesh reads the claim "+o.usual+", as oauth2-proxy does for GitLab")
		default:
			*o.to = claim
			if o.usual == "email" {
				emailOption = o.name
			}
		}
	}

	const unverified = "insecure_oidc_allow_unverified_email"
	switch allowed := c.flag(unverified, false); {
	case emailOption != "":
		c.note(emailOption, "the claim must now contain an email address: users without one are denied")
	case allowed:
		c.note(unverified, "email addresses that the provider marks as unverified do not grant access")
	default:
		d.AskUserInfo = true // oauth2-proxy queries userinfo if the ID token lacks email_verified
	}
}

// tenants checks that an Entra ID issuer is for a single tenant. With a multi-tenant issuer, groups have
// different IDs in the mesh.
func (c *converter) tenants(issuer string) {
	allowed := c.list("entra_id_allowed_tenants")
	if (&setup.Plan{Issuer: issuer}).OpenToAll() {
		c.restricts("oidc_issuer_url", "this is a multi-tenant issuer: specify your tenant's issuer with --issuer")
	}
	if len(allowed) > 0 && !slices.ContainsFunc(allowed,
		func(tenant string) bool { return issuer == "https://login.microsoftonline.com/"+tenant+"/v2.0" }) {
		c.restricts("entra_id_allowed_tenants", "the mesh needs one IdentityProvider for each tenant")
	}
}

// keycloakGroups returns the allowed groups, or the allowed roles if there are no groups. It cannot return
// both, because the mesh reads groups and roles from a single claim.
func (c *converter) keycloakGroups() []string {
	groups, roles := c.list("allowed_groups"), c.list("allowed_roles")
	if len(roles) == 0 {
		return groups
	}
	if len(groups) > 0 {
		c.note("allowed_roles", "a provider has groups or roles, not both: users need one of allowed_groups")
		return groups
	}

	realm := slices.DeleteFunc(slices.Clone(roles), func(r string) bool { return strings.Contains(r, ":") })
	switch {
	case len(realm) == 0:
		c.restricts("allowed_roles", "client roles require oidc.groups_claim: resource_access.CLIENT.roles")
	case len(realm) < len(roles):
		c.note("allowed_roles", "only realm roles are used, not client roles")
		fallthrough
	default:
		c.note("allowed_roles", `roles must be in the ID token: turn on "Add to ID token" in their mapper`)
		c.plan.Details.GroupsClaim = "realm_access.roles"
	}
	return realm
}

// gitHubServer returns the URL of the GitHub Enterprise Server, or "" for github.com.
func (c *converter) gitHubServer() string {
	hosts := map[string]bool{}
	for _, name := range []string{"login_url", "redeem_url", "validate_url"} {
		if u, err := url.Parse(c.text(name)); err != nil {
			c.wrong(name, "a URL")
		} else if u.String() != "" {
			hosts["https://"+strings.TrimPrefix(u.Host, "api.")] = true
			if strings.Contains(u.Path+"/", "/api/v1/") { // GitHub Enterprise Server has /api/v3
				c.note(name, "this is the API of Gitea or Forgejo, which the github preset cannot use. Connect "+
					"it with OpenID Connect instead: see docs/identity-providers/README.md#gitea")
			}
		}
	}
	if len(hosts) > 1 {
		c.wrong("login_url, redeem_url and validate_url", "URLs on the same server")
	}
	for host := range hosts {
		return host
	}
	return ""
}

func (c *converter) gitHubGroups() (groups []string) {
	org, teams := c.text("github_org"), c.text("github_team")
	// Without an organization, github_users stays unread and is reported as a restriction.
	if org != "" && len(c.list("github_users")) > 0 {
		c.note("github_users", "these users must now be in github_org, unless you add their email "+
			"addresses to allow")
	}

	if strings.Contains(org, "/") || strings.Contains(teams, "/") {
		c.restricts("github_org", "this option or github_team contains a slash, so it matches no one")
	}
	if teams == "" && org != "" {
		return []string{org}
	}
	if teams != "" {
		c.note("github_team", "the members of these teams' child teams get access too")
	}

	for team := range strings.SplitSeq(teams, ",") {
		switch team = strings.TrimSpace(team); {
		case teams == "":
		case org != "":
			groups = append(groups, org+"/"+team)
		case strings.Contains(team, ":"):
			groups = append(groups, strings.Replace(team, ":", "/", 1))
		default:
			c.restricts("github_team", "without github_org, each team must be written as ORGANIZATION:TEAM")
		}
	}
	return groups
}

func (c *converter) client() {
	p := c.plan
	fill(&p.ClientID, c.text("client_id"))
	fill(&p.ClientSecret, c.text("client_secret"))

	if file := c.text("client_secret_file"); file != "" && p.ClientSecret == "" {
		secret, err := usertext.ReadFile(file)
		p.ClientSecret = strings.TrimSpace(string(secret))
		if err != nil {
			c.note("client_secret_file", err.Error())
		}
	}

	var ca string
	for _, file := range c.list("provider_ca_files") {
		more, err := setup.ReadCA(file)
		ca += more
		if err != nil {
			c.note("provider_ca_files", err.Error())
		}
	}
	fill(&p.ProviderCA, ca)
	if c.flag("use_system_trust_store", false) && ca != "" {
		c.note("use_system_trust_store", "the mesh trusts only provider_ca_files for the provider")
	}

	if u, err := url.Parse(c.text("redirect_url")); err != nil {
		c.wrong("redirect_url", "a URL")
	} else if u.String() != "" {
		fill(&p.Host, u.Hostname())
		c.note("redirect_url", "only its host name is used: the mesh has a different redirect URI")
	}
}

// upstreams creates a route for each upstream path. A path whose upstream cannot be converted still gets a
// route, so that its requests do not fall through to another upstream.
func (c *converter) upstreams() {
	p, d := c.plan, &c.plan.Details
	for _, text := range c.list("upstreams") {
		u, err := url.Parse(text)
		if err != nil {
			c.wrong("upstreams", "URLs")
			continue
		}
		path, upstream := cmp.Or(u.Path, "/"), u.Scheme+"://"+u.Host
		switch u.Scheme {
		case "unix":
			path, upstream = "/", "unix:"+u.Path
		case "static":
			path, upstream = "/", ""
		case "http", "https":
			if !strings.HasSuffix(path, "/") {
				upstream = ""
				c.note("upstreams", path+" is a single page, but a route covers all subpaths, so the route returns 404")
			} else if u.User != nil {
				c.note("upstreams", "credentials in the URL must be moved to secret_headers")
			}
		default:
			path, upstream = cmp.Or(u.Fragment, path), ""
			c.note("upstreams", "the mesh supports http, https and unix upstreams, but not files: "+path+
				" has no upstream")
		}

		prefix := strings.TrimSuffix(path, "/")
		if prefix == "" {
			fill(&p.Upstream, upstream)
		} else if i := slices.IndexFunc(d.Paths, func(p setup.Path) bool { return p.Prefix == prefix }); i >= 0 {
			fill(&d.Paths[i].Upstream, upstream)
		} else {
			d.Paths = append(d.Paths, setup.Path{Prefix: prefix, Upstream: upstream})
		}
	}

	d.HostOfUpstream = !c.flag("pass_host_header", true)
	d.UpstreamTimeout = c.duration("upstream_timeout")
	if !c.flag("proxy_websockets", true) {
		c.note("proxy_websockets", "users who can access the application can also use its WebSockets")
	}
}

func (c *converter) listener() {
	p := c.plan
	cert, key := c.text("tls_cert_file"), c.text("tls_key_file")
	if p.CertFile == "" {
		p.CertFile, p.KeyFile = cert, cmp.Or(p.KeyFile, key)
	}
	if cert != "" { // without a certificate, oauth2-proxy ignores https_address
		fill(&p.ListenProxy, c.text("https_address"))
	} else if !c.has("http_address") && p.ListenProxy == "" {
		c.note("http_address", "by default, oauth2-proxy was reachable only from this machine. The node listens "+
			"on port 443 on all interfaces, bypassing any reverse proxy: to change that, specify --listen-proxy")
	}
}

func (c *converter) session() {
	const shortest, longest, usualRecheck = time.Minute, 12 * time.Hour, time.Hour
	d := &c.plan.Details
	switch expire := c.duration("cookie_expire"); {
	case !c.has("cookie_expire"):
	case expire == 0 || expire > longest:
		c.note("cookie_expire", "sessions last 12 hours, which is the maximum")
	case expire < shortest:
		d.SessionMax = shortest
		c.restricts("cookie_expire", "a session lasts at least a minute")
	default:
		d.SessionMax = expire
	}
	if refresh := c.duration("cookie_refresh"); refresh > 0 {
		if d.SessionRecheck = min(max(refresh, shortest), usualRecheck); d.SessionRecheck != refresh {
			c.note("cookie_refresh", "sessions are rechecked with the provider every "+d.SessionRecheck.String())
		}
	}
}
