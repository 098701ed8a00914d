package resource

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// reviewConsole warns about console settings that lock people out.
func (c *Configuration) reviewConsole(ch Change) (warnings []RuleWarning) {
	if c.Settings == nil {
		return nil
	}

	texts := c.consoleLockouts(ch)
	if len(texts) == 0 {
		texts = c.unprovenConsoleRequirements(ch)
	}
	for _, text := range texts {
		warnings = append(warnings, RuleWarning{c.Settings.Ref(), text})
	}

	var old []string
	if ch.Before != nil && ch.Before.Settings != nil {
		old = ch.Before.Settings.Console.entries()
	}
	for _, text := range c.Settings.Console.entries().warnings(c, ch, old) {
		warnings = append(warnings, RuleWarning{c.Settings.Ref(), "console: " + text})
	}
	return warnings
}

// reviewEditorGroups warns about editors who cannot sign in, and about entries that look wrong.
func reviewEditorGroups(c *Configuration, ch Change) (warnings []RuleWarning) {
	for _, name := range slices.Sorted(maps.Keys(c.DelegatedZones)) {
		var old, texts []string
		if ch.Before != nil && ch.Before.DelegatedZones[name] != nil {
			old = ch.Before.DelegatedZones[name].Groups
		}

		switch entries := RoleEntries(c.DelegatedZones[name].Groups); {
		case c.Settings != nil && c.Settings.Console.CommandLine:
			texts = entries.warnings(c, ch, old)
		case len(entries) > 0:
			texts = []string{"editors cannot sign in: set console.command_line to true in Settings"}
		}
		for _, text := range texts {
			warnings = append(warnings, RuleWarning{Ref{"Zone", name}, "editors.groups: " + text})
		}
	}
	return warnings
}

// consoleLockouts finds the requirements that the configuration makes impossible to meet.
func (c *Configuration) consoleLockouts(ch Change) (warnings []string) {
	console := c.Settings.Console
	providers := AdminEntries(c).Providers()
	warn := func(field string, affected []string, why string) {
		who := "every person"
		if len(affected) < len(providers) {
			who = "the users of " + strings.Join(affected, " and ")
		}
		warnings = append(warnings, fmt.Sprintf("console.%s: locks %s out of the console and the CLI login: %s",
			field, who, why))
	}

	silent := slices.DeleteFunc(slices.Clone(providers), func(name string) bool {
		return c.Providers[name] == nil || c.Providers[name].CanReauthenticate()
	})
	if console.MFA != 0 && len(silent) > 0 {
		warn("mfa", silent, "Dex, Google and GitHub do not report whether a user completed MFA")
	}
	if len(console.ACR) > 0 && len(silent) > 0 {
		warn("acr", silent, "Dex, Google and GitHub do not report how a user signed in")
	}

	entra := slices.DeleteFunc(slices.Clone(providers), func(p string) bool { return !c.usesAuthContexts(p) })
	text := c.entraACRWarning(entra, console.ACR)
	if text != "" && !slices.ContainsFunc(console.ACR, entraContextID.MatchString) {
		warn("acr", entra, text)
	}

	hasValidCA := slices.ContainsFunc(c.DeviceCAs, func(ca DeviceCA) bool {
		return slices.Contains(console.Devices, ca.Authority.Name) && ch.Now.Before(ca.Certificate.NotAfter)
	})
	if len(console.Devices) > 0 && !hasValidCA {
		warn("devices", providers, "all CAs of these device authorities have expired")
	}
	return warnings
}

// unprovenConsoleRequirements finds new requirements that no administrator met at their last sign-in. They
// may be misspelled, or the provider may not support them.
func (c *Configuration) unprovenConsoleRequirements(ch Change) (warnings []string) {
	if ch.Before == nil || ch.Before.Settings == nil || ch.UsersHidden {
		return nil
	}
	before, after := ch.Before.Settings.Console, c.Settings.Console

	check := func(field string, isNew bool, meets func(identity.Identity) bool) {
		proves := func(who identity.Identity) bool {
			return meets(who) && len(after.EntriesFor(c.Policy, &who)) > 0
		}
		if isNew && !slices.ContainsFunc(ch.Known, proves) {
			warnings = append(warnings, fmt.Sprintf("console.%s: may lock every person out of the console and the "+
				"CLI login, because no administrator's last sign-in meets this requirement. Keep a stored profile "+
				"ready until you have signed in again", field))
		}
	}

	check("mfa", after.MFA != 0 && before.MFA == 0,
		func(who identity.Identity) bool { return countsAsMFA(c, who) })
	check("acr", len(after.ACR) > 0 && !slices.Equal(after.ACR, before.ACR), func(who identity.Identity) bool {
		return slices.ContainsFunc(who.ACR, func(class string) bool { return slices.Contains(after.ACR, class) })
	})
	check("devices", len(after.Devices) > 0 && !slices.Equal(after.Devices, before.Devices),
		func(who identity.Identity) bool {
			return who.Device != nil && slices.Contains(after.Devices, who.Device.Authority)
		})
	return warnings
}

// warnings reports entries that do not match the users they seem intended for. The configuration c must have
// Settings, and old holds the entries from before the change.
func (r RoleEntries) warnings(c *Configuration, ch Change, old []string) []string {
	warnings := append(r.missedPersonWarnings(c.Policy, ch, old), r.customClaimWarnings(c.Providers)...)
	for _, group := range r {
		switch {
		case !ofService(group):
		case !c.Settings.Console.CommandLine:
			warnings = append(warnings, group+" cannot sign in, because command_line is off")
		case len(c.servicesIn(group)) == 0:
			warnings = append(warnings, fmt.Sprintf("%s matches no Service: add %q to the groups of a Service",
				group, strings.TrimPrefix(group, identity.ServiceProvider+"/")))
		}
	}
	return warnings
}

// servicesIn returns the Services that are in any of the groups, sorted by name.
func (c *Configuration) servicesIn(groups ...string) (found []*Service) {
	for _, s := range c.Services {
		if s.isIn(groups) {
			found = append(found, s)
		}
	}

	slices.SortFunc(found, func(a, b *Service) int { return strings.Compare(a.Name, b.Name) })
	return found
}
