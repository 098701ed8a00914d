package resource

import (
	"cmp"
	"errors"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/node/resource/hostpattern"
)

// Zone groups routes.
type Zone struct {
	Kind    string   `json:"kind" yaml:"kind"`
	Name    string   `json:"name" yaml:"name"`
	Parents []string `json:"parents,omitempty" yaml:"parents"`
	// Editors delegates the zone's routes to a team. If it is nil, only owners can change them.
	Editors *ZoneEditors `json:"editors,omitempty" yaml:"editors"`
}

// ZoneEditors specifies who may edit a zone's routes, and within which limits.
type ZoneEditors struct {
	// Groups names the editors in the syntax of Console.Owners, such as okta/shop-leads or service/shop-ci.
	Groups []string `json:"groups" yaml:"groups"`
	// Hosts lists the host names and wildcards that belong exclusively to this zone.
	Hosts             []string        `json:"hosts" yaml:"hosts"`
	Upstreams         []ZoneUpstreams `json:"upstreams,omitempty" yaml:"upstreams"`
	IdentityProviders []string        `json:"identity_providers,omitempty" yaml:"identity_providers"`
	// Public lets editors open routes to callers who have not signed in.
	Public    bool `json:"public,omitempty" yaml:"public"`
	MaxRoutes int  `json:"max_routes,omitempty" yaml:"max_routes,positive"` // default 100
}

// ZoneUpstreams lists the addresses in one region that editors may use as upstreams.
type ZoneUpstreams struct {
	Region string `json:"region" yaml:"region"`
	// To lists CIDRs, which match only literal addresses, and host names, in which each label may end in "*".
	To []string `json:"to" yaml:"to"`
}

func (z *Zone) validate() error {
	p := problems{validHead(z.Ref(), z.Kind)}
	if z.Editors != nil {
		if strings.Contains(z.Name, ".") {
			p.at("name", " %.80q: a zone with editors cannot have a dot in its name, because its routes are "+
				"named ZONE.NAME", z.Name)
		}
		z.Editors.validate(&p)
	}
	return errors.Join(p...)
}

func (e *ZoneEditors) validate(p *problems) {
	if e.Groups == nil {
		p.at("editors.groups", ": is required. To suspend all editors, write an empty list")
	}
	*p = append(*p, RoleEntries(e.Groups).validate("editors.groups")...)

	if len(e.Hosts) == 0 {
		p.at("editors.hosts", ": at least one is required")
	}
	for _, host := range e.Hosts {
		if err := validHost(host); err != nil {
			p.at("editors.hosts", ": %w", err)
		}
	}

	for i, u := range e.Upstreams {
		field := element("editors.upstreams", i)
		if err := names.ValidRegion(u.Region); err != nil {
			p.at(field, ": %w", err)
		}
		if len(u.To) == 0 {
			p.at(field+".to", ": at least one CIDR or host name is required")
		}
		for _, pattern := range u.To {
			if !hostpattern.ValidUpstream(pattern) {
				p.at(field+".to", " %.80q: expected an IP address, a network such as 10.4.0.0/16, or a host name "+
					"such as *.shop.svc.cluster.local, without a scheme or port", pattern)
			}
		}
	}

	if e.MaxRoutes < 0 || e.MaxRoutes > MaxResources {
		p.at("editors.max_routes", ": must be between 1 and %d", MaxResources)
	}
}

// checkDelegatedZones validates the references in delegated zones, and checks that nothing outside a zone
// uses its hosts.
func checkDelegatedZones(c *Configuration) (errs []error) {
	if len(c.DelegatedZones) == 0 {
		return nil
	}

	uses := hostUses(c)
	for _, name := range slices.Sorted(maps.Keys(c.DelegatedZones)) {
		editors := c.DelegatedZones[name]
		refuse := func(kind fault.Kind, field, format string, args ...any) {
			errs = append(errs, Ref{"Zone", name}.errorf(kind, "%w", diag.FieldError(field, format, args...)))
		}
		owns := func(host string) bool { return hostpattern.Overlaps(editors.Hosts, host) }

		for _, provider := range editors.IdentityProviders {
			if c.Providers[provider] == nil {
				refuse(fault.NotFound, "editors.identity_providers", ": %w",
					noSuch("IdentityProvider", provider, c.Providers))
			}
		}

		for _, use := range uses {
			if use.zone != name && owns(use.host) {
				refuse(fault.Invalid, "editors.hosts", ": overlaps with %s in %s of %s, which is outside the zone. "+
					"Editors control all of their zone's hosts, so change one of the two", use.host, use.field, use.by)
			}
		}

		if c.Settings == nil {
			continue
		}
		for _, list := range c.Settings.SignInTogether {
			if outside := slices.DeleteFunc(slices.Clone(list), owns); len(outside) > 0 && len(outside) < len(list) {
				refuse(fault.Invalid, "editors.hosts", ": sign_in_together links one of these hosts with %s, so "+
					"editors could affect sign-in outside the zone: split that list", outside[0])
			}
		}
	}
	return errs
}

// hostUse is a host name or wildcard on which a resource depends.
type hostUse struct {
	host, field string
	by          Ref
	zone        string // the only zone that may own the host; empty if none may
}

func hostUses(c *Configuration) (uses []hostUse) {
	for _, d := range c.Documents() {
		add := func(zone, field string, hosts ...string) {
			for _, host := range hosts {
				if host != "" {
					uses = append(uses, hostUse{host, field, d.Ref(), zone})
				}
			}
		}

		switch s := d.Spec.(type) {
		case *Route:
			add(s.Zone, "hosts", s.Hosts...)
			add(s.Zone, "assertion.audience", s.Assertion.RecipientGroup) // a host is its routes' default audience

			// The host and mcp fields also count as uses of a host. Only owners can set them, so an editor cannot
			// use them to prevent a host from being delegated to another zone.
			if s.Host == HostOfUpstream {
				for _, u := range s.Upstreams {
					add(s.Zone, "upstreams", hostOfURL(u.URL))
				}
			} else {
				add(s.Zone, "host", hostOfURL("//"+s.Host))
			}
			if s.MCP != nil {
				for _, host := range s.MCP.MetadataHosts {
					add(s.Zone, "mcp.metadata_hosts", hostOfURL("//"+host))
				}
			}
		case *Zone:
			if s.Editors != nil {
				add(s.Name, "editors.hosts", s.Editors.Hosts...)
			}
		case *Settings:
			add("", "sign_in_host", s.SignInHost)
			add("", "sign_in_return_hosts", s.SignInReturnHosts...)
			add("", "console.hosts", s.Console.Hosts...)
			add("", "issuer", hostOfURL(s.Issuer))
			add("", "device_url", hostOfURL(s.DeviceURL))
			add("", "entrance", hostOfURL("//"+s.Entrance))
			if s.ACME != nil {
				add("", "acme.directory_url", hostOfURL(s.ACME.DirectoryURL))
			}
		case *IdentityProvider: // anyone who serves an issuer's keys can sign in as any user
			add("", "oidc.issuer", hostOfURL(s.OIDC.Issuer))
			add("", "saml.metadata_url", hostOfURL(s.SAML.MetadataURL))
			add("", "oidc.microsoft_graph", hostOfURL(s.OIDC.MicrosoftGraph))
			add("", "shared_signals.issuer", hostOfURL(s.SharedSignals.Issuer))
			add("", "shared_signals.endpoint_url", hostOfURL(s.SharedSignals.EndpointURL))
			add("", "shared_signals.token_url", hostOfURL(s.SharedSignals.TokenURL))
		case *DeviceAuthority:
			for _, address := range s.CRLURL {
				add("", "crl_url", hostOfURL(address))
			}
		case *Service:
			for _, t := range s.Tokens {
				if t.Keys == "" {
					add("", "tokens", hostOfURL(cmp.Or(t.KeysURL, t.Issuer)))
				}
			}
		}
	}
	return uses
}

func hostOfURL(address string) string {
	u, err := url.Parse(address)
	if err != nil {
		return ""
	}
	return hostpattern.Normalize(u.Hostname())
}
