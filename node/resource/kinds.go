package resource

import (
	"cmp"
	"crypto/x509"
	"errors"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/names"
)

// IdentityProvider is where users prove who they are.
type IdentityProvider struct {
	Kind   string `json:"kind" yaml:"kind"`
	Name   string `json:"name" yaml:"name"`
	Preset string `json:"preset,omitempty" yaml:"preset"` // see Preset
	OIDC   OIDC   `json:"oidc,omitzero" yaml:"oidc"`
	SAML   SAML   `json:"saml,omitzero" yaml:"saml"` // instead of OIDC

	// MFAACR lists the authentication classes that count as MFA, for a provider that does not report MFA in
	// amr. A step-up for MFA requests them, in this order.
	MFAACR []string `json:"mfa_acr,omitempty" yaml:"mfa_acr,filled,one"`

	SharedSignals SharedSignals `json:"shared_signals,omitzero" yaml:"shared_signals"`
	// SCIMToken is the bearer token with which the provider reports disabled accounts by SCIM. Empty: SCIM is
	// off.
	SCIMToken SecretRef `json:"scim_token,omitzero" yaml:"scim_token"`

	accountClaims string // see AccountClaims; one on each line
}

// OIDC is an OpenID Connect provider, or GitHub.
type OIDC struct {
	Issuer       string    `json:"issuer" yaml:"issuer"`
	ClientID     string    `json:"client_id" yaml:"client_id"`
	ClientSecret SecretRef `json:"client_secret,omitzero" yaml:"client_secret"`
	// The claims with the user's groups and e-mail address; default groups and email. A dot leads to a claim
	// within another: realm_access.roles.
	GroupsClaim string   `json:"groups_claim,omitempty" yaml:"groups_claim"`
	EmailClaim  string   `json:"email_claim,omitempty" yaml:"email_claim"`
	Scopes      []string `json:"scopes,omitempty" yaml:"scopes"` // default openid, email, profile
	// AlwaysAskUserInfo is for providers that say only there that an e-mail address is not verified.
	AlwaysAskUserInfo bool `json:"always_ask_userinfo,omitempty" yaml:"always_ask_userinfo"`
	// AccessType says whether the mesh asks for offline access; default: see IdentityProvider.AsksOffline.
	AccessType string `json:"access_type,omitempty" yaml:"access_type"`
	// PEM; default: the system's roots.
	CA string `json:"ca,omitempty" yaml:"ca"`
	// MicrosoftGraph is where the groups are asked for that Entra ID leaves out of a token:
	// https://graph.microsoft.com, or a national cloud's. The user's access token is sent there.
	MicrosoftGraph string `json:"microsoft_graph,omitempty" yaml:"microsoft_graph"`
	// GroupsSeparator stands between the groups that the provider sends in one text.
	GroupsSeparator string `json:"groups_separator,omitempty" yaml:"groups_separator"`
}

const maxClaim = 256 // bytes of a claim's name

// SecretRef names a secret that was set apart, by `iapmesh set secret NAME`.
type SecretRef struct {
	Secret string `json:"secret" yaml:"secret"`
}

// Policy is Cedar text.
type Policy struct {
	Kind  string `json:"kind" yaml:"kind"`
	Name  string `json:"name" yaml:"name"`
	Cedar string `json:"cedar" yaml:"cedar"`

	file string
}

// Schedule is a named span of the week, evaluated in its own time zone.
type Schedule struct {
	Kind     string   `json:"kind" yaml:"kind"`
	Name     string   `json:"name" yaml:"name"`
	TimeZone string   `json:"time_zone" yaml:"time_zone"` // IANA name
	Days     []string `json:"days" yaml:"days,null"`      // mon … sun
	From     string   `json:"from" yaml:"from"`           // 15:04
	To       string   `json:"to" yaml:"to"`
}

// Settings hold for the whole mesh; there is one, named mesh.
type Settings struct {
	Kind string `json:"kind" yaml:"kind"`
	Name string `json:"name" yaml:"name"`
	// Of sessions and assertions; an https URL.
	Issuer            string   `json:"issuer" yaml:"issuer"`
	SignInHost        string   `json:"sign_in_host" yaml:"sign_in_host"` // the one host of sign-in
	SignInReturnHosts []string `json:"sign_in_return_hosts,omitempty" yaml:"sign_in_return_hosts"`
	// Lists of hosts: who signs in to one gets a session on each.
	SignInTogether       [][]string   `json:"sign_in_together,omitempty" yaml:"sign_in_together"`
	JWKSMaxAge           Duration     `json:"jwks_max_age,omitzero" yaml:"jwks_max_age"`
	SessionKeyRotation   Duration     `json:"session_key_rotation,omitzero" yaml:"session_key_rotation"`
	AssertionKeyRotation Duration     `json:"assertion_key_rotation,omitzero" yaml:"assertion_key_rotation"`
	Session              SessionTimes `json:"session,omitzero" yaml:"session"`
	// How long an SSH CA signs before the next one is published. Zero: it is rotated only by command.
	SSHCARotation Duration `json:"ssh_ca_rotation,omitzero" yaml:"ssh_ca_rotation"`
	// Of what the mesh holds in common; 0s turns the schedule off.
	CARotation        *Duration `json:"ca_rotation,omitempty" yaml:"ca_rotation"`
	GroupKeyRotation  *Duration `json:"group_key_rotation,omitempty" yaml:"group_key_rotation"`
	GossipKeyRotation *Duration `json:"gossip_key_rotation,omitempty" yaml:"gossip_key_rotation"`

	Regions []string `json:"regions,omitempty" yaml:"regions"`
	// CIDRs whose X-Forwarded-For counts.
	TrustedProxies []string `json:"trusted_proxies,omitempty" yaml:"trusted_proxies"`
	// CIDRs that may ask whether a request may pass. Their X-Forwarded-For counts, too.
	Ingresses []string `json:"ingresses,omitempty" yaml:"ingresses"`
	// How long browsers remember to open the hosts only by HTTPS.
	HSTS Duration `json:"hsts,omitzero" yaml:"hsts"`
	// A second administrator for keys that grant control.
	ControlKeyApproval bool `json:"control_key_approval,omitempty" yaml:"control_key_approval"`
	// Whom people ask about access, and if they cannot sign in.
	Contact string `json:"contact,omitempty" yaml:"contact"`
	// The name and the logo on all pages.
	Organization Organization `json:"organization,omitzero" yaml:"organization"`
	// How the mesh obtains certificates for the hosts. Nil: each node has files.
	ACME *ACME `json:"acme,omitempty" yaml:"acme"`
	// Where administrators open the web console, and who may.
	Console Console `json:"console,omitzero" yaml:"console"`
	// The name at which proxies with dial_out reach the mesh, over the port for users. Empty: they cannot.
	Entrance string `json:"entrance,omitempty" yaml:"entrance"`
	// Where browsers show the certificate of their device. It leads to listen.device of the proxies.
	DeviceURL string `json:"device_url,omitempty" yaml:"device_url"`
}

// The defaults of Settings.
const (
	DefaultJWKSMaxAge  = 60 * time.Second
	DefaultKeyRotation = 24 * time.Hour
	minKeyRotation     = time.Minute

	// Longer than a provisioning key or an administrator's certificate lives, both of which keep a root.
	DefaultCARotation        = 365 * 24 * time.Hour
	DefaultGroupKeyRotation  = 30 * 24 * time.Hour
	DefaultGossipKeyRotation = 24 * time.Hour
	minCARotation            = 24 * time.Hour
)

// Ref implementations name each resource.

// Ref names the provider.
func (p *IdentityProvider) Ref() Ref { return Ref{"IdentityProvider", p.Name} }

// Ref names the policy.
func (p *Policy) Ref() Ref { return Ref{"Policy", p.Name} }

// Ref names the schedule.
func (s *Schedule) Ref() Ref { return Ref{"Schedule", s.Name} }

// Ref names the zone.
func (z *Zone) Ref() Ref { return Ref{"Zone", z.Name} }

// Ref names the settings.
func (s *Settings) Ref() Ref { return Ref{"Settings", s.Name} }

func (p *IdentityProvider) setSource(string, int) {}
func (s *Schedule) setSource(string, int)         {}
func (z *Zone) setSource(string, int)             {}
func (s *Settings) setSource(string, int)         {}
func (p *Policy) setSource(file string, _ int)    { p.file = file }

func (p *IdentityProvider) validate() error {
	errs := []error{validHead(p.Ref(), p.Kind), p.validateSignals(), p.validateSeparator(), p.validateMFAACR()}
	// Audit records name who acts for the mesh so.
	reserved := []string{"admin", "node", "key", "leader", "provider", identity.ServiceProvider}
	if slices.Contains(reserved, p.Name) {
		errs = append(errs, diag.FieldError("name",
			" %q is reserved: choose another name for the identity provider", p.Name))
	}
	if strings.Contains(p.Name, ".") {
		errs = append(errs, diag.FieldError("name", " %q: the name of an identity provider must not "+
			"contain a dot", p.Name))
	}
	if p.UsesSAML() {
		return errors.Join(append(errs, p.validateSAML())...)
	}
	special, known := presets[p.Preset]
	if !known && p.Preset != "" {
		errs = append(errs, diag.FieldError("preset", " %.40q: unknown preset%s", p.Preset,
			names.Suggest(p.Preset, PresetNames())))
	}
	switch issuer := cmp.Or(p.OIDC.Issuer, special.Issuer); {
	case issuer == "" && special.Like != "":
		errs = append(errs, diag.FieldError("oidc.issuer", ": is required, such as %s", special.Like))
	case !validIssuer(issuer):
		errs = append(errs, diag.FieldError("oidc.issuer",
			" %.200q: must be an https URL without query, fragment or user", p.OIDC.Issuer))
	}
	if p.OIDC.ClientID == "" {
		errs = append(errs, diag.FieldError("oidc.client_id", ": is required"))
	}
	if p.OIDC.CA != "" && !x509.NewCertPool().AppendCertsFromPEM([]byte(p.OIDC.CA)) {
		errs = append(errs, noCertificate("oidc.ca", p.OIDC.CA))
	}
	if g := p.OIDC.MicrosoftGraph; g != "" && !validOrigin(g) {
		errs = append(errs, diag.FieldError("oidc.microsoft_graph",
			" %.200q: must have the form https://HOST, such as https://graph.microsoft.com", g))
	}
	if p.OIDC.MicrosoftGraph != "" && p.OIDC.GroupsClaim != "" && p.OIDC.GroupsClaim != "groups" {
		errs = append(errs, diag.FieldError("oidc.microsoft_graph",
			": requires the groups claim: remove oidc.groups_claim %.60q", p.OIDC.GroupsClaim))
	}
	if len(p.OIDC.GroupsClaim) > maxClaim || len(p.OIDC.EmailClaim) > maxClaim {
		errs = append(errs, diag.FieldError("oidc.groups_claim", ", oidc.email_claim: expected at "+
			"most %d bytes",
			maxClaim))
	}
	if t := p.OIDC.AccessType; t != "" && t != AccessOffline && t != AccessOnline {
		errs = append(errs, diag.FieldError("oidc.access_type", " %.40q: choose offline or online", t))
	}
	if p.Preset == GitHub && p.OIDC.ClientSecret.Secret == "" {
		errs = append(errs, diag.FieldError("oidc.client_secret", ": is required for GitHub"))
	}
	if p.Preset != GitHub && p.OIDC.Scopes != nil && !slices.Contains(p.OIDC.Scopes, "openid") {
		errs = append(errs, diag.FieldError("oidc.scopes", ": openid is missing"))
	}
	return errors.Join(errs...)
}

func validIssuer(s string) bool {
	u, err := url.Parse(s)
	return err == nil && u.Scheme == "https" && u.Hostname() != "" && u.User == nil &&
		!strings.ContainsAny(s, "?#")
}

// validOrigin accepts https://HOST or https://HOST:PORT.
func validOrigin(s string) bool {
	u, err := url.Parse(s)
	return err == nil && validIssuer(s) && strings.TrimSuffix(u.Path, "/") == ""
}

func (p *Policy) validate() error {
	errs := []error{validHead(p.Ref(), p.Kind)}
	if strings.TrimSpace(p.Cedar) == "" {
		errs = append(errs, diag.FieldError("cedar", ": is required"))
	}
	return errors.Join(errs...)
}

func (s *Schedule) validate() error {
	errs := []error{validHead(s.Ref(), s.Kind)}
	// Local is each machine's own: two nodes would decide differently.
	if _, err := time.LoadLocation(s.TimeZone); err != nil || s.TimeZone == "" || s.TimeZone == "Local" {
		errs = append(errs, diag.FieldError("time_zone", " %.40q: must be an IANA name such as Europe/Paris",
			s.TimeZone))
	}
	return errors.Join(errs...)
}

func (s *Settings) validate() error {
	errs := []error{validHead(s.Ref(), s.Kind)}
	if s.Name != "mesh" {
		errs = append(errs, diag.FieldError("name", " %.40q: the name of Settings must be mesh", s.Name))
	}
	if !validIssuer(s.Issuer) {
		errs = append(errs, diag.FieldError("issuer",
			" %.200q: must be an https URL without query, fragment or user", s.Issuer))
	}
	if err := validHost(s.SignInHost); err != nil || strings.HasPrefix(s.SignInHost, "*") {
		errs = append(errs, diag.FieldError("sign_in_host",
			" %.80q: must be a single lowercase host name without a port", s.SignInHost))
	}
	for i, h := range s.SignInReturnHosts {
		if err := validHost(h); err != nil || strings.HasPrefix(h, "*") || h == s.SignInHost ||
			slices.Contains(s.SignInReturnHosts[:i], h) {
			errs = append(errs, diag.FieldError("sign_in_return_hosts",
				" %.80q: expected unique lowercase host names without a port, other than the "+
					"sign_in_host", h))
		}
	}
	errs = append(errs, oneLine("contact", s.Contact))
	errs = append(errs, s.Organization.validate()...)
	errs = append(errs, s.validateTogether()...)
	errs = append(errs, s.ACME.validate()...)
	errs = append(errs, s.Console.validate()...)
	if s.Entrance != "" {
		_, err := EntranceAddress(s.Entrance)
		errs = append(errs, err)
	}
	errs = append(errs, s.Session.validate(), s.validateDeviceURL())
	if s.JWKSMaxAge != 0 && (s.JWKSMaxAge < Duration(time.Second) || s.JWKSMaxAge > Duration(time.Hour)) {
		errs = append(errs, diag.FieldError("jwks_max_age", " %s: must be 1s to 1h",
			time.Duration(s.JWKSMaxAge)))
	}
	for _, r := range []struct {
		field string
		d     Duration
	}{{"session_key_rotation", s.SessionKeyRotation}, {"assertion_key_rotation", s.AssertionKeyRotation}} {
		if r.d != 0 && r.d < Duration(minKeyRotation) {
			errs = append(errs, diag.FieldError(r.field, " %s: must be at least %s", time.Duration(r.d),
				minKeyRotation))
		}
	}
	for _, r := range []struct {
		field string
		d     *Duration
		least time.Duration
	}{
		{"ca_rotation", s.CARotation, minCARotation}, {"group_key_rotation", s.GroupKeyRotation, minKeyRotation},
		{"gossip_key_rotation", s.GossipKeyRotation, minKeyRotation},
		{"ssh_ca_rotation", &s.SSHCARotation, 24 * time.Hour},
	} {
		if r.d != nil && *r.d != 0 && *r.d < Duration(r.least) {
			errs = append(errs, diag.FieldError(r.field, " %s: must be at least %s, or 0s for manual rotation only",
				time.Duration(*r.d), r.least))
		}
	}
	for _, r := range s.Regions {
		errs = append(errs, names.ValidRegion(r))
	}
	for _, list := range []struct {
		field string
		cidrs []string
	}{{"trusted_proxies", s.TrustedProxies}, {"ingresses", s.Ingresses}} {
		for _, c := range list.cidrs {
			if _, err := netip.ParsePrefix(c); err != nil {
				errs = append(errs, diag.FieldError(list.field, " %.60q: must be a CIDR such as 10.0.0.0/8",
					c))
			}
		}
	}
	return errors.Join(errs...)
}

// withDefaults returns settings with every unset span filled in.
func (s Settings) withDefaults() Settings {
	fill := func(d *Duration, v time.Duration) {
		if *d == 0 {
			*d = Duration(v)
		}
	}
	s.Session = s.Session.withDefaults()
	fill(&s.JWKSMaxAge, DefaultJWKSMaxAge)
	fill(&s.SessionKeyRotation, DefaultKeyRotation)
	fill(&s.AssertionKeyRotation, DefaultKeyRotation)
	return s
}

// SecretRotation says how often the mesh replaces what it holds in common: zero for what is replaced on
// demand alone. Settings may be nil.
func (s *Settings) SecretRotation() (ca, group, gossip time.Duration) {
	if s == nil {
		s = &Settings{}
	}
	or := func(d *Duration, unset time.Duration) time.Duration {
		if d == nil {
			return unset
		}
		return time.Duration(*d)
	}
	return or(s.CARotation, DefaultCARotation), or(s.GroupKeyRotation,
		DefaultGroupKeyRotation), or(s.GossipKeyRotation, DefaultGossipKeyRotation)
}
