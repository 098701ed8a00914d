package policy

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
)

// shownBytes is the maximum length of a term in a slip's text.
const shownBytes = 200

// nouns maps each attribute to the noun that messages use for its short-form values. It is read-only.
var nouns = map[string]string{
	"principal.email": "email address", "principal.domain": "domain", "action": "method",
	"context.http.method": "method", "context.http.path": "path", "context.http.under": "path",
	"context.session.ip": "address", "context.time.active": "schedule", "context.time.now": "until",
	"context.tool": "tool", "context.account": "account", "context.http.host": "server",
}

// describe formats a term the way its author wrote it.
func (c *ruleCheck) describe(t *term) string {
	noun := nouns[t.attribute]
	switch {
	case !c.rule.short:
		return phrase.Clip(t.String(), shownBytes)
	case t.guard && noun == "":
		return "a caller who has signed in"
	case t.guard:
		return "any " + noun
	case noun == "":
		id, _ := t.literals[0].(types.EntityUID)
		noun = strings.ToLower(string(id.Type))
	}
	return fmt.Sprintf("%s %.120q", noun, c.spell(t, t.text()))
}

// spell formats text in the syntax that it would need in order to replace t's value in the rule.
func (c *ruleCheck) spell(t *term, text string) string {
	switch {
	case c.rule.short && t.reads == needUnder:
		return strings.TrimSuffix(text, "/") + "/"
	case c.rule.short && t.reads == needPath:
		return "=" + text
	case c.rule.short && t.reads == needHost:
		return ServerOf(text)
	}
	return text
}

func (c *ruleCheck) didYouMean(t *term, text string) string {
	return fmt.Sprintf(": did you mean %.120q?", c.spell(t, text))
}

// conflict returns the message that no request satisfies all of the parts together.
func (c *ruleCheck) conflict(parts []*formula, proved bool) string {
	const most = 4
	var texts []string
	var reads needs
	for _, part := range parts {
		var first []string
		for t := range part.terms() {
			first = append(first, c.describe(t))
			if len(first) == most {
				first[most-1] = "others"
				break
			}
		}
		reads |= part.reads
		texts = append(texts, cmp.Or(strings.Join(slices.Compact(first), " or "), "false"))
	}

	if len(texts) > most {
		texts = append(texts[:most-1], "more")
	}

	text := "found no request with "
	if proved {
		text = "there is no request with "
	}
	text += strings.Join(texts, " together with ")
	if reads&needTool != 0 && reads&needMethod != 0 {
		text += ": every tool call is a POST"
	}
	return text
}

// noAttribute returns the message that the schema lacks an attribute, with a suggested correction.
func noAttribute(has ast.NodeTypeHas) string {
	of, name := pathOf(has.Arg), string(has.Value)
	var siblings []string
	for _, known := range sortedKeys(attributes) {
		if strings.HasSuffix(known, "."+name) {
			return fmt.Sprintf("%s has no such attribute: did you mean %s?", of, known)
		}
		if rest, ok := strings.CutPrefix(known, of+"."); ok && !strings.Contains(rest, ".") {
			siblings = append(siblings, rest)
		}
	}
	return of + " has no such attribute" + names.Suggest(name, siblings)
}

// ofSites calls of for each of the rule's routes, and returns the sorted union of the names.
func (c *ruleCheck) ofSites(of func(*site) []string) (all []string) {
	for _, at := range c.sites {
		all = append(all, of(at)...)
	}
	return sorted(all)
}

// reason explains why a term matches no request on its own, and suggests a correction. The result is empty or
// starts with a colon.
func (c *ruleCheck) reason(t *term) string {
	text, prefix := t.text(), "the route has no such"
	if scopeEntity(c.rule.tree.Resource).Type != typeRoute {
		prefix = "none of its routes has this"
	}

	_, equals := t.written.(ast.NodeTypeEquals)
	switch t.reads {
	case needAccount:
		accounts := c.ofSites(func(at *site) []string { return at.Accounts })
		return ": " + prefix + " account" + suggest(text, accounts)
	case needHost:
		hosts := c.ofSites(func(at *site) []string { return at.Hosts })
		if !c.rule.short {
			return ": " + prefix + " host" + suggest(text, hosts)
		}
		for i, host := range hosts {
			hosts[i] = ServerOf(host)
		}
		return ": " + prefix + " server" + suggest(ServerOf(text), slices.Compact(hosts))
	case needPath, needUnder:
		return c.pathReason(t)
	case needMethod:
		return c.methodReason(t)
	case needGroups:
		return c.callerReason(t)
	case needTool:
		return ": a tool name cannot be empty, start or end with a space, or contain invisible characters"
	case needACR:
		return ": an authentication class is one word or URI, such as phr"
	case needNow:
		return ": this time has passed"
	case needEmail, needDomain:
		if spelling.Lower(text) != text {
			return ": addresses and domains are in lower case" + c.didYouMean(t, spelling.Lower(text))
		}
		return c.callerReason(t)
	case needIP:
		if equals {
			return ": a request has a single address, and IPv4 addresses are never in IPv6 form. To match a " +
				"network, use isInRange"
		}
		return ": no connection can come from that address. To match all addresses, use 0.0.0.0/0 and ::/0"
	case readsRoute | readsNothing:
		return ": it applies to none of its routes" + c.tagHint(t)
	}
	return ""
}

// suggest is like names.Suggest, but also accepts a prefix ending in *. It searches only the start of a very
// long list.
func suggest(text string, known []string) string {
	const most = 1000
	head, isPrefix := strings.CutSuffix(text, "*")
	for _, name := range known {
		if isPrefix && len(name) >= len(head) && strings.EqualFold(name[:len(head)], head) {
			return fmt.Sprintf(": did you mean %q?", name[:len(head)]+"*")
		}
	}
	return names.Suggest(head, known[:min(len(known), most)])
}

// example returns the route to use in explanations, preferring one that serves HTTP.
func (c *ruleCheck) example() *site {
	i := slices.IndexFunc(c.sites, func(at *site) bool { return at.Method(http.MethodGet, at.Path).Why == "" })
	return c.sites[max(i, 0)]
}

func (c *ruleCheck) pathReason(t *term) string {
	path, at := t.text(), c.example()
	switch why := checkPath(path); {
	case t.attribute == "" || strings.HasPrefix(path, "*"):
		return ""
	case !strings.HasPrefix(path, "/") && !strings.Contains(path, "://"):
		return ": a path must begin with a slash" + c.didYouMean(t, "/"+path)
	case why != "":
		return ": it is not a canonical path: " + why
	}

	obstacle := at.Address(at.hostNames()[0], path).Why
	if obstacle == "" && t.reads == needUnder && strings.HasSuffix(path, "/") {
		return ": the paths in under have no trailing slash" + c.didYouMean(t, strings.TrimSuffix(path, "/"))
	}
	if obstacle == "" {
		return ""
	}

	if !c.rule.short {
		obstacle = "at Route/" + at.name() + ", " + obstacle
	}
	if !below(path, at.Path) && at.Address(at.hostNames()[0], at.publicPath(path)).Why == "" {
		obstacle += c.didYouMean(t, at.publicPath(path))
	}
	return ": " + obstacle
}

// publicPath returns the user-facing form of a path that was written as the upstream sees it, or whose prefix
// is misspelled.
func (at *site) publicPath(path string) string {
	prefix := strings.TrimSuffix(at.Path, "/")
	segments := strings.Split(path, "/")
	head := strings.Join(segments[:min(len(segments), strings.Count(prefix, "/")+1)], "/")
	switch {
	case below(path, at.UpstreamPath) && at.UpstreamPath != "/":
		path = path[len(at.UpstreamPath):]
	case prefix != "" && names.Near(head, prefix):
		path = path[len(head):]
	}
	return cmp.Or(prefix+path, "/")
}

func (c *ruleCheck) methodReason(t *term) string {
	method, at := t.text(), c.example()
	if t.attribute == "action" {
		if _, equals := t.written.(ast.NodeTypeEquals); equals && !slices.Contains(actionNames[:], method) {
			return ": it is an action group: use action in"
		}
		examples := map[string]string{"read": http.MethodGet, "write": http.MethodPost, "other": "PROPFIND"}
		method = cmp.Or(examples[method], method)
	} else if upper := strings.ToUpper(method); upper != method {
		return ": methods are uppercase" + suggest(method, actionNames[:actionOther])
	}
	if why := at.Method(method, at.Path).Why; why != "" {
		return ": " + why
	}
	return ""
}

func (c *ruleCheck) callerReason(t *term) string {
	providers := c.ofSites(func(at *site) []string { return at.Providers })
	provider, name, qualified := strings.Cut(t.text(), "/")
	_, equals := t.written.(ast.NodeTypeEquals)
	_, tag := t.written.(ast.NodeTypeHasTag)

	switch {
	case tag:
		return ": users and services have no tags: use groups"
	case equals && strings.Contains(t.String(), string(typeGroup)+"::"):
		return ": a caller is not a group: use principal in"
	case len(providers) == 0:
		return ": without identity_providers on the route, users cannot sign in to it"
	case qualified && t.reads == needGroups && !slices.Contains(providers, provider):
		text := ": " + provider + " is not among the route's identity_providers"
		if len(providers) == 1 {
			text += c.didYouMean(t, providers[0]+"/"+name)
		}
		return text
	}
	return ""
}

// tagHint suggests a correction for a tag's name or value.
func (c *ruleCheck) tagHint(t *term) string {
	known := c.ofSites(func(at *site) (texts []string) {
		for name, value := range at.entity.Tags.All() {
			texts = append(texts, string(name), value.String())
		}
		return texts
	})
	for _, literal := range t.literals {
		if text, ok := literal.(types.String); ok && !slices.Contains(known, string(text)) {
			return suggest(string(text), known)
		}
	}
	return ""
}
