package impact

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
)

const servicePrefix = "Service/"

// editorsOf returns the sorted editor entries for each zone. A group of Services is expanded to its members,
// such as Service/shop-ci, so that a change to a Service's groups is detected.
func editorsOf(config *resource.Configuration) map[string]resource.RoleEntries {
	zones := map[string]resource.RoleEntries{}
	if len(config.DelegatedZones) == 0 || config.Settings == nil || !config.Settings.Console.CommandLine {
		return zones
	}

	members := map[string][]string{}
	for name, s := range config.Services {
		for _, group := range identity.Service(name, s.Groups).Groups {
			members[group] = append(members[group], servicePrefix+name)
		}
	}

	for zone, editors := range config.DelegatedZones {
		var entries []string
		for _, entry := range editors.Groups {
			if strings.HasPrefix(entry, identity.ServiceProvider+"/") {
				entries = append(entries, members[entry]...)
			} else {
				entries = append(entries, entry)
			}
		}
		if len(entries) > 0 {
			slices.Sort(entries)
			zones[zone] = slices.Compact(entries)
		}
	}
	return zones
}

// zoneEditors reports who gains or loses the editor role for each zone.
func (c Change) zoneEditors() (findings finding.List) {
	before, after := editorsOf(c.Before), editorsOf(c.After)
	for _, zone := range keysOf(before, after) {
		report := func(format string, included, excluded resource.RoleEntries) {
			if who, objects := c.onlyIn(included, excluded); who != "" {
				findings = append(findings, newFinding(diag.FindingAdminRole,
					resource.Ref{Kind: "Zone", Name: zone}, fmt.Sprintf(format, zone, who), objects...))
			}
		}

		report("this change removes the editor role for zone %s from %s", before[zone], after[zone])
		report("this change grants the editor role for zone %s to %s", after[zone], before[zone])
	}
	return findings
}

// onlyIn describes the role entries that the list "included" contains and the list "excluded" lacks, and
// the known users who match the first list but not the second. The text is empty if there are no such
// entries.
func (c Change) onlyIn(included, excluded resource.RoleEntries) (text string, objects []string) {
	entries := slices.DeleteFunc(slices.Clone(included),
		func(e string) bool { return slices.Contains(excluded, e) })

	var people resource.RoleEntries
	for _, entry := range entries {
		if name, ok := strings.CutPrefix(entry, servicePrefix); ok {
			objects = append(objects, diag.Resource("Service").Ref(name))
		} else {
			people = append(people, entry)
		}
	}
	text = phrase.Some(entries, namesShown)
	if len(people) == 0 {
		return text, objects
	}

	var users []string
	objects = append(objects, diag.Group.Refs(people.Groups()...)...)
	for i := range c.Users {
		who := &c.Users[i]
		if len(people.Matching(c.After.Policy, who)) > 0 && len(excluded.Matching(c.After.Policy, who)) == 0 &&
			c.Keyring.BlockOf(who) == nil && adminsession.ConsoleRole(c.After, who) != keyring.Owner {
			users = append(users, cmp.Or(who.Email, who.Subject))
			objects = append(objects, diag.User.Ref(who.Subject))
		}
	}
	return text + c.affects(users), objects
}
