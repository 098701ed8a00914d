package configcmd

import (
	"encoding/json"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const cedarString = `"(?:[^"\\]|\\.)*"`

// Cedar is scanned rather than parsed, because the leader has not checked the files' policies yet.
var (
	cedarComment = lazy.MustCompile(`(` + cedarString + `)|//.*`)
	cedarEntity  = lazy.MustCompile(`\b(Route|Zone|Service)\s*::\s*"([^"]*)"`)
	cedarRule    = lazy.MustCompile(
		`@\s*id\s*\(\s*"([^"]*)"\s*\)\s*(?:@\s*\w+\s*(?:\(\s*` + cedarString + `\s*\)\s*)?)*(permit|forbid)`)
)

// referencesOf returns a function that reports whether the given resource may refer to another resource.
// References that are plain strings are matched only by name, which errs on the side of keeping a resource.
func referencesOf(from *iapmeshv1.Resource) func(*iapmeshv1.Resource) bool {
	text, isPolicy := string(from.Spec), from.Kind == "Policy"
	if isPolicy {
		text = cedarCode(from)
	}

	entities := entitiesIn(text)
	has := func(name string) bool { return strings.Contains(text, `"`+name+`"`) }
	return func(to *iapmeshv1.Resource) bool {
		switch to.Kind {
		case "Policy", "Settings":
			return false
		case "Route":
			return entities[refOf(to)]
		case "Zone":
			return entities[refOf(to)] || !isPolicy && has(to.Name)
		case "Service":
			var service resource.Service
			_ = json.Unmarshal(to.Spec, &service) // an unreadable resource is never pruned
			return entities[refOf(to)] || !isPolicy && has(to.Name) ||
				slices.ContainsFunc(service.Groups, func(group string) bool { return has(servicePrefix + group) })
		case "IdentityProvider":
			return has(to.Name) || strings.Contains(text, `"`+to.Name+"/")
		case "TemporaryGroup":
			return has(identity.TemporaryPrefix + to.Name)
		}
		return has(to.Name)
	}
}

// entitiesIn returns the set of routes, zones and Services that Cedar source refers to, as kind/name.
func entitiesIn(text string) map[string]bool {
	refs := map[string]bool{}
	for _, match := range cedarEntity.Compiled().FindAllStringSubmatch(text, -1) {
		refs[match[1]+"/"+match[2]] = true
	}
	return refs
}

// cedarOf returns the Cedar source of a Policy, or "" for any other kind.
func cedarOf(r *iapmeshv1.Resource) string {
	var p resource.Policy
	if r.Kind != "Policy" || json.Unmarshal(r.Spec, &p) != nil {
		return ""
	}
	return p.Cedar
}

// cedarCode is like cedarOf, but strips comments.
func cedarCode(r *iapmeshv1.Resource) string {
	return cedarComment.Compiled().ReplaceAllString(cedarOf(r), "$1")
}

// rulesOf returns the IDs of a Policy's rules, and whether each rule is a forbid.
func rulesOf(r *iapmeshv1.Resource) map[string]bool {
	rules := map[string]bool{}
	for _, match := range cedarRule.Compiled().FindAllStringSubmatch(cedarCode(r), -1) {
		rules[match[1]] = match[2] == "forbid"
	}
	return rules
}
