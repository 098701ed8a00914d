package resource

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/names"
)

// Console says where administrators open the web console, and which groups (<idp>/<group>) have which role
// there. Without hosts there is no console.
type Console struct {
	Hosts     []string `json:"hosts,omitempty" yaml:"hosts"`
	Viewers   []string `json:"viewers,omitempty" yaml:"viewers"`
	Operators []string `json:"operators,omitempty" yaml:"operators"`
	Owners    []string `json:"owners,omitempty" yaml:"owners"`
}

// maxConsoleGroups keeps a session of the console, which lists its user's groups among these, in one cookie.
const maxConsoleGroups = 12

// Groups lists the groups that have a role, sorted.
func (c Console) Groups() []string {
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(c.Viewers, c.Operators, c.Owners))))
}

// Providers lists the identity providers of these groups, sorted.
func (c Console) Providers() []string {
	found := map[string]bool{}
	for _, g := range c.Groups() {
		provider, _, _ := strings.Cut(g, "/")
		found[provider] = true
	}
	return slices.Sorted(maps.Keys(found))
}

func (c Console) validate() []error {
	var errs []error
	bad := func(format string, args ...any) { errs = append(errs, fault.New(fault.Invalid, format, args...)) }
	for _, h := range c.Hosts {
		if validHost(h) != nil || strings.HasPrefix(h, "*") {
			bad("console.hosts %.80q: must be a single lowercase host name without a port", h)
		}
	}
	groups := c.Groups()
	for _, g := range groups {
		if provider, name, _ := strings.Cut(g, "/"); provider == "" || name == "" || len(g) > 128 {
			bad("console: group %.80q: must have the form PROVIDER/GROUP, and at most 128 bytes", g)
		}
	}
	switch {
	case len(groups) > maxConsoleGroups:
		bad("console: %d groups have a role, but the limit is %d: put these users into fewer groups",
			len(groups), maxConsoleGroups)
	case len(c.Hosts) > 0 && len(groups) == 0:
		bad("console: nobody could sign in: add a group to viewers, operators or owners")
	case len(c.Hosts) == 0 && len(groups) > 0:
		bad("console.hosts: is required, such as console.example.com")
	}
	return errs
}

// checkConsole refuses a host that proxies serve, too. Browsers send cookies to all ports of a host, so a
// stolen proxy would get the sessions of administrators.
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
		errs = append(errs, fault.New(fault.Invalid, "console.hosts: proxies serve %s for %s, so they would see "+
			"administrators' sessions: use a dedicated host for the console", h, user))
	}
	for _, group := range c.Settings.Console.Groups() {
		if c.IsTemporary(group) { // an owner could make themselves an administrator
			return append(errs, fmt.Errorf("console: %w", notPermanent(group)))
		}
	}
	for _, p := range c.Settings.Console.Providers() {
		if c.Providers[p] == nil {
			errs = append(errs, fault.New(fault.NotFound, "console: there is no IdentityProvider %q%s", p,
				names.Suggest(p, slices.Sorted(maps.Keys(c.Providers)))))
		}
	}
	return errs
}
