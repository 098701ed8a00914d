package resource

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
)

// Console configures the hosts of the web console, and which groups (<idp>/<group>) and people
// (email:<idp>/<address>) have each role. If Hosts is empty, the console is disabled.
type Console struct {
	Hosts     []string `json:"hosts,omitempty" yaml:"hosts"`
	Viewers   []string `json:"viewers,omitempty" yaml:"viewers"`
	Operators []string `json:"operators,omitempty" yaml:"operators"`
	Owners    []string `json:"owners,omitempty" yaml:"owners"`

	// Port is the port in links to the console. By default, a proxy uses the port of its own listen.console,
	// or 8443 if it has none.
	Port int `json:"port,omitempty" yaml:"port"`

	// CommandLine lets people and Services with a role get a short-lived profile with "iapmesh admin login".
	CommandLine bool `json:"command_line,omitempty" yaml:"command_line"`

	// These requirements apply to people, as in a route's allow rule. Services are exempt.
	MFA     Duration `json:"mfa,omitzero" yaml:"mfa"`
	ACR     []string `json:"acr,omitempty" yaml:"acr,filled,one"`
	Devices []string `json:"devices,omitempty" yaml:"devices,filled,one"`
}

// The allowed range of Console.MFA. A session ends when its MFA is too old, so a lower minimum would leave no
// time to work.
const (
	minConsoleMFA = 5 * time.Minute
	maxConsoleMFA = 24 * time.Hour
)

// maxConsoleGroups limits the groups that have a console role. A console session lists which of them its user
// belongs to, and must fit in one cookie.
const maxConsoleGroups = 12

func (c Console) validate() []error {
	var errs problems
	for _, h := range c.Hosts {
		if validHost(h) != nil || strings.HasPrefix(h, "*") {
			errs.at("console.hosts", " %.80q: must be a single lowercase host name without a port", h)
		}
	}

	entries, groups := c.entries(), c.Groups()
	errs = append(errs, entries.validate("console")...)
	switch {
	case len(groups) > maxConsoleGroups:
		errs.at("console", ": %d groups have a role, but the limit is %d: put these users into fewer groups",
			len(groups), maxConsoleGroups)
	case len(c.Hosts) > 0 && len(entries) == 0:
		errs.at("console", ": nobody could sign in: add a group or a person to viewers, operators or owners")
	case len(c.Hosts) == 0 && (len(entries)+len(c.ACR)+len(c.Devices) > 0 || c.CommandLine || c.MFA != 0):
		errs.at("console.hosts", ": is required, such as console.example.com")
	}

	if age := time.Duration(c.MFA); age != 0 && (age < minConsoleMFA || age > maxConsoleMFA) {
		errs.at("console.mfa", ": must be between 5m and 24h")
	}
	if c.Port < 0 || c.Port > math.MaxUint16 {
		errs.at("console.port", ": must be between 1 and 65535")
	}
	return append(errs, checkClasses("console.acr", c.ACR)...)
}

// checkConsole validates the console's settings against the rest of the configuration. It rejects a console
// host that proxies also serve, because browsers send cookies to every port of a host, and so a compromised
// proxy would receive administrators' sessions.
func (c *Configuration) checkConsole() []error {
	if c.Settings == nil {
		return nil
	}

	var errs []error
	for _, h := range c.Settings.Console.Hosts {
		user := "sign-in"
		if r := c.match(h, func(place) bool { return true }); r != nil {
			user = "Route/" + r.Name
		} else if !c.Settings.ForSignIn(h) {
			continue
		}
		errs = append(errs, diag.FieldError("console.hosts", ": proxies serve %s for %s, so they would see "+
			"administrators' sessions: use a dedicated host for the console", h, user))
	}

	for _, name := range c.Settings.Console.Devices {
		if c.DeviceAuthorities[name] == nil {
			errs = append(errs, fmt.Errorf("console.devices: %w",
				noSuch("DeviceAuthority", name, c.DeviceAuthorities)))
		}
	}

	errs = append(errs, c.Settings.Console.entries().check(c, "console")...)
	for i, err := range errs {
		errs[i] = c.Settings.Ref().about(err)
	}
	return errs
}

// checkEditorGroups applies the rules for console roles to the editors of each zone.
func checkEditorGroups(c *Configuration) (errs []error) {
	for _, name := range slices.Sorted(maps.Keys(c.DelegatedZones)) {
		for _, err := range RoleEntries(c.DelegatedZones[name].Groups).check(c, "editors.groups") {
			zone := Ref{"Zone", name}
			errs = append(errs, zone.about(diag.At(zone.String(), err)))
		}
	}
	return errs
}

// check rejects temporary groups, unknown providers, and Services that could never sign in.
func (r RoleEntries) check(c *Configuration, field string) (errs []error) {
	for _, group := range r.Groups() {
		if c.IsTemporary(group) { // an owner could make themselves an administrator
			return []error{diag.InField(field, notPermanent(group))}
		}
	}

	for _, p := range r.Providers() {
		if c.Providers[p] == nil {
			errs = append(errs, diag.InField(field, noSuch("IdentityProvider", p, c.Providers)))
		}
	}

	for _, s := range c.servicesIn(r...) {
		if len(c.AdminTokens(s)) > 0 {
			continue
		}

		why := "add a tokens rule with its platform's OIDC issuer. Service keys are not accepted"
		if len(s.Tokens) > 0 {
			why = "tokens[0]: " + c.whyNotForAdmins(s.Tokens[0])
		}
		errs = append(errs, diag.FieldError(field, ": %s has a role, but cannot sign in as an "+
			"administrator: %s", s.Ref(), why))
	}
	return errs
}

// AdminTokens returns the token rules with which a Service can sign in as an administrator. It omits every
// rule whose tokens a proxy could see or forge.
func (c *Configuration) AdminTokens(s *Service) []PlatformToken {
	return slices.DeleteFunc(slices.Clone(s.Tokens), func(t PlatformToken) bool {
		return c.whyNotForAdmins(t) != ""
	})
}

func (c *Configuration) whyNotForAdmins(t PlatformToken) string {
	switch {
	case t.SPIFFE != "":
		return "SPIFFE IDs are not accepted: use issuer and claims"
	case t.Claims["aud"] != nil:
		return "remove claims.aud: the audience is always iapmesh:admin@TRUST-DOMAIN"
	case c.Settings != nil && strings.TrimSuffix(t.Issuer, "/") == strings.TrimSuffix(c.Settings.Issuer, "/"):
		return "proxies sign this issuer's tokens: use your CI platform's issuer"
	case t.Keys == "" && c.servedByProxies(cmp.Or(t.KeysURL, t.Issuer)):
		return "proxies serve the issuer's public keys and could replace them: set keys, or a keys_url outside " +
			"the mesh"
	}
	return ""
}

func (c *Configuration) servedByProxies(address string) bool {
	u, err := url.Parse(address)
	if err != nil {
		return false
	}

	host := strings.TrimSuffix(strings.ToLower(u.Hostname()), ".")
	return c.match(host, func(place) bool { return true }) != nil ||
		c.Settings != nil && c.Settings.ForSignIn(host)
}
