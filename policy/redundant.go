package policy

import (
	"net/http"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/names"
)

// redundant reports whether a value that matches no request is a precaution rather than a mistake. It is a
// precaution if it denies something that is unavailable anyway, such as the root account on a route that has
// no such account. Such values are common in deny lists that several routes share.
func (c *ruleCheck) redundant(t *term) bool {
	text := t.text()

	switch t.reads {
	case needNow:
		return true
	case needMethod:
		return isUnservedMethod(text)
	case needAccount:
		return !resembles(text, c.unmentioned(func(at *site) []string { return at.Accounts }))
	case needHost:
		// A host in a short-form rule is never a precaution. It names a server in the route's own fleet, so it
		// does not come from a list that is shared with other routes.
		return !c.rule.short && !resembles(text, c.unmentioned(func(at *site) []string { return at.Hosts }))
	case needGroups:
		provider, _, qualified := strings.Cut(text, "/")
		providers := c.ofSites(func(at *site) []string { return at.Providers })
		return qualified && !slices.Contains(providers, provider)
	}
	return false
}

// unmentioned collects names from the rule's routes, except the names that the rule already spells correctly.
func (c *ruleCheck) unmentioned(of func(*site) []string) []string {
	return slices.DeleteFunc(c.ofSites(of), func(name string) bool {
		return c.texts[name] && !strings.Contains(name, "*")
	})
}

// redundant reports whether an invariant that matches no request is a precaution rather than a mistake.
func (n *neverRun) redundant() bool {
	isServed := func(method string) bool { return !isUnservedMethod(method) }
	if len(n.Methods) > 0 && !slices.ContainsFunc(n.Methods, isServed) {
		return true
	}

	misspelt := func(at *site) bool { return resembles(n.Account, at.Accounts) }
	return len(n.routes) > 0 && n.lacksAccount() && !slices.ContainsFunc(n.routes, misspelt)
}

// isUnservedMethod reports whether HTTP routes refuse a method before any rule applies.
func isUnservedMethod(method string) bool {
	return method == http.MethodTrace || method == "TRACK" || method == http.MethodConnect
}

// resembles reports whether text looks like a failed attempt to write one of the known names: "Root", "Ro*"
// and "root@db" all resemble "root".
func resembles(text string, known []string) bool {
	if slices.Contains(known, OwnAccount) { // any string could be a misspelled personal account
		return true
	}

	isPattern := strings.Contains(text, "*")
	text = strings.ToLower(strings.Trim(text, ".*"))
	words := strings.FieldsFunc(text, func(r rune) bool { return strings.ContainsRune(" ,;|:/@", r) })
	words = append(words, text)

	return slices.ContainsFunc(known, func(name string) bool {
		isNear := func(word string) bool { return names.Near(word, name) }
		return isPattern && strings.Contains(strings.ToLower(name), text) || slices.ContainsFunc(words, isNear)
	})
}
