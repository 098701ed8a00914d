package resource

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
)

const typoRemedy = "write the value exactly as requests have it"

// evidentSlips finds the values in denies and forbids whose form shows that they are mistakes, such as a * in
// a path that is compared literally.
func (c *Configuration) evidentSlips() (found []Hazard) {
	for _, s := range c.slips(context.Background(), nil) {
		if s.Evident {
			// Whether a value is evident can depend on other routes, which must remain free to change.
			found = append(found, Hazard{Code: diag.FindingDenyTypo, Resource: refOf(s.Owner), OnlyIfEdited: true,
				Subject: strings.Join(s.Values, " "), Problem: s.Text, Remedy: typoRemedy})
		}
	}
	return found
}

// DeniesNames reports whether a deny or a Cedar policy may name a user, group, address or domain. If none
// does, [Configuration.DenyTypos] needs no users.
func (c *Configuration) DeniesNames() bool {
	for _, d := range c.docs {
		if len(deniableMentions(d.Spec)) > 0 {
			return true
		}
	}
	return false
}

// DenyTypos finds the denied names that none of the known users has, and that are evidently misspelled.
// Unlike other hazards, they depend on who has signed in. They suggest no names, because status has more
// readers than the list of users.
func (c *Configuration) DenyTypos(known []identity.Identity) (found []Hazard) {
	docs := c.Documents()
	check := typoCheck{config: c, users: c.namesOfUsers(known, docs), discreet: true}
	for _, d := range docs {
		for _, m := range deniableMentions(d.Spec) {
			if h, ok := check.hazard(d, m); ok && !c.Accepts(d.Ref(), h.Code) {
				found = append(found, h)
			}
		}
	}
	return found
}

// typoCheck compares denied names with the names of known users.
type typoCheck struct {
	config   *Configuration
	users    *spelling.Known
	discreet bool // the texts must not reveal the users' names
}

// typoCheckFor returns the check for a change. users holds the names of ch.Known.
func (c *Configuration) typoCheckFor(ch Change, users *spelling.Known) typoCheck {
	if len(ch.HiddenGroups) == 0 {
		return typoCheck{config: c, users: users}
	}

	groups := spelling.NewKnown(c.AnyCase()...)
	for _, name := range ch.HiddenGroups {
		groups.Add(spelling.Group, name)
	}
	return typoCheck{config: c, users: groups, discreet: true}
}

// hazard returns the hazard of a name in d, if d denies the name and the name is evidently misspelled.
func (t typoCheck) hazard(d Document, m mention) (Hazard, bool) {
	c := t.config
	if !m.mayDeny() || m.Kind == spelling.Group && c.IsTemporary(m.Text) {
		return Hazard{}, false
	}

	why, meant := m.Misspelling(t.users)
	why = cmp.Or(why, m.personAsGroup(d.Spec, t.users))
	if m.isOtherFormOf(meant) {
		return Hazard{}, false
	}
	// A resource that denies both spellings misses nobody.
	if why == "" || !c.denies(d.Ref(), m.Text) || meant != "" && c.denies(d.Ref(), meant) {
		return Hazard{}, false
	}

	if t.discreet && meant != "" {
		why = m.Name.String() + ": no known user has it, but some have a similar name"
	}
	return Hazard{Code: diag.FindingDenyTypo, Resource: d.Ref(), Subject: m.Text, Problem: m.field + ": " + why,
		Remedy: "write the name exactly as users have it, or the rule does not deny them"}, true
}

// denies reports whether a Route's deny rules, or a Policy, keep callers with this name out. c may be nil.
func (c *Configuration) denies(ref Ref, name string) bool {
	if c == nil {
		return false
	}
	if r, ok := c.docs[ref].Spec.(*Route); ok {
		return slices.ContainsFunc(deniableMentions(r), func(m mention) bool { return m.Text == name })
	}
	return ref.Kind == "Policy" && c.Policy.Excludes(ref.Name, name)
}

// isOtherFormOf reports whether m is a user's group in another Unicode form, which a deny still matches.
func (m mention) isOtherFormOf(group string) bool {
	return m.Kind == spelling.Group && group != "" && spelling.Equivalent(group, m.Text)
}

func (m mention) mayDeny() bool { return m.field == "cedar" || strings.HasPrefix(m.field, "deny") }

// deniableMentions returns the names in a Route's deny rules, or in a Policy.
func deniableMentions(spec Spec) []mention {
	switch s := spec.(type) {
	case *Route:
		return mentions(&Route{Deny: s.Deny})
	case *Policy:
		return mentions(s)
	}
	return nil
}
