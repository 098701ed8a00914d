package policy

import (
	"cmp"
	"slices"
	"strings"

	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// A route can have one rule per user. To keep the cost of a decision independent of the rules for other
// users, a large bucket indexes its rules by the principals that they name. This is sound because a rule is
// skipped only if its scope does not match, or if the first expression that it evaluates is false and cannot
// fail.

// minIndexed is the number of rules at which a bucket gets an index. Fewer rules are faster to scan.
const minIndexed = 32

// Pseudo entity types for whoIndex keys, in addition to users, services and groups. They are not in the
// schema.
const (
	keyEmail   types.EntityType = "email"  // an empty ID means that the caller has no address
	keyDomain  types.EntityType = "domain" // an empty ID means that the caller has no domain
	keyUnknown types.EntityType = "groups unknown"
)

// whoIndex indexes a bucket's rules by the principals that they name.
type whoIndex struct {
	general []*rule // rules that may apply to any principal
	byKey   map[types.EntityUID][]*rule
}

func newWhoIndex(rules []*rule) *whoIndex {
	x := &whoIndex{byKey: map[types.EntityUID][]*rule{}}
	for _, r := range rules {
		keys := r.keys()
		if len(keys) == 0 {
			x.general = append(x.general, r)
		}
		for _, key := range keys {
			x.byKey[key] = append(x.byKey[key], r)
		}
	}
	return x
}

// keys returns the rule's index keys. The rule can apply only to a principal that has one of them. It returns
// nil if the rule cannot be indexed.
func (r *rule) keys() (keys []types.EntityUID) {
	if ids := r.who.ids(); len(ids) > 0 {
		if r.forbid && len(r.groupIDPs) > 0 { // see withoutGroups
			return append(slices.Clone(ids), uid(keyUnknown, ""))
		}
		return ids
	}

	if len(r.tree.Conditions) == 0 || r.tree.Conditions[0].Condition != ast.ConditionWhen {
		return nil
	}
	first := r.tree.Conditions[0]
	var kind types.EntityType
	var values []string
	switch {
	case r.emails != nil:
		kind, values = keyEmail, r.emails.written
	case r.short && clauseNeeds(first) == needDomain:
		kind, values = keyDomain, literals(first)
	case needsGroups(first): // the clause is skipped for a user whose groups are unknown
		return nil
	default:
		key, _ := requiredAttribute(first.Body)
		if key.Type == "" {
			return nil
		}
		kind, values = key.Type, []string{string(key.ID)}
	}

	for _, v := range values {
		keys = append(keys, uid(kind, v))
	}
	if r.forbid { // see ifPresent
		keys = append(keys, uid(kind, ""))
	}
	return keys
}

// requiredAttribute returns the email address or domain required by a Cedar expression that starts like this:
//
//	principal has email && principal.email == "ana@example.com" && …
//
// If there is none, harmless reports whether the expression only tests the principal with "is" or "has".
func requiredAttribute(n ast.IsNode) (key types.EntityUID, harmless bool) {
	switch n := n.(type) {
	case ast.NodeTypeAnd:
		key, harmless = requiredAttribute(n.Left)
		if harmless {
			return requiredAttribute(n.Right)
		}
	case ast.NodeTypeHas:
		harmless = isPrincipal(n.Arg)
	case ast.NodeTypeIs:
		harmless = isPrincipal(n.Left)
	case ast.NodeTypeEquals:
		read, _ := n.Left.(ast.NodeTypeAccess)
		kind := types.EntityType(read.Value)
		if text, ok := stringOf(n.Right); ok && isPrincipal(read.Arg) && (kind == keyEmail || kind == keyDomain) {
			key = uid(kind, text)
		}
	}
	return key, harmless
}

func isPrincipal(n ast.IsNode) bool {
	v, ok := n.(ast.NodeTypeVariable)
	return ok && v.Name == "principal"
}

// stringOf returns the value of a string literal.
func stringOf(n ast.IsNode) (string, bool) {
	v, _ := n.(ast.NodeValue)
	text, ok := v.Value.(types.String)
	return string(text), ok
}

// keysOf returns a principal's index keys, excluding its groups.
func keysOf(principal types.EntityUID, who *identity.Identity) (keys [4]types.EntityUID) {
	email := ""
	if principal.Type == typeUser { // only users have attributes
		email = cleanEmail(who.Email)
	}
	_, domain, _ := strings.Cut(email, "@")
	keys[0], keys[1], keys[2] = principal, uid(keyEmail, email), uid(keyDomain, cleanDomain(domain))
	if who.GroupsUnknown || who.GroupsAmong != "" {
		keys[3] = uid(keyUnknown, "")
	}
	return keys
}

// appendFor appends the route's rules that may apply to a principal with the given keys and groups, and that
// wanted accepts. Each rule is appended once.
func (rt *route) appendFor(
	to []*rule, keys [4]types.EntityUID, groups []types.EntityUID, wanted func(*rule) bool,
) []*rule {
	add := func(rules []*rule) {
		for _, r := range rules {
			if wanted(r) {
				to = append(to, r)
			}
		}
	}

	for _, b := range rt.buckets {
		if b.byWho == nil {
			add(b.rules)
			continue
		}

		add(b.byWho.general)
		named := len(to)
		for _, key := range keys {
			add(b.byWho.byKey[key])
		}
		for _, group := range groups {
			add(b.byWho.byKey[group])
		}
		to = to[:named+len(uniqueRules(to[named:]))]
	}
	return to
}

// uniqueRules sorts rules by ID in place, and removes duplicates.
func uniqueRules(rules []*rule) []*rule {
	slices.SortFunc(rules, func(a, b *rule) int { return cmp.Compare(a.id, b.id) })
	return slices.Compact(rules)
}

// applicable returns the rules that can apply to a trial's principal under some circumstances, sorted by ID.
func (rt *route) applicable(t *trial) []*rule {
	groups := t.groups
	if t.parts != nil {
		groups = t.parts.groups // a superset of t.groups
	}
	return uniqueRules(rt.appendFor(nil, keysOf(t.principal, &t.request.Principal), groups,
		func(r *rule) bool { return slices.Contains(r.actions[:], true) && t.canApply(r) }))
}
