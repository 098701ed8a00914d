package policy

import (
	"errors"
	"slices"
	"strings"

	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/names"
)

// linter finds problems that the Cedar validator misses: references to things that do not exist in the mesh,
// and clauses that cannot be what the author intended. Users and their groups come from identity providers,
// so it can only check that their names include a provider.
type linter struct {
	names  map[types.EntityType][]string // sorted valid names for each type with a fixed set of entities
	groups []string                      // groups that services are in
	times  []string                      // schedule names
	words  []string                      // identifiers in the schema, for suggestions
}

func (l *linter) policy(p *ast.Policy) error {
	var problems []error
	bad := func(format string, args ...any) {
		problems = append(problems, fault.New(fault.Invalid, format, args...))
	}
	check := func(id types.EntityUID) {
		if err := l.entity(id); err != nil {
			problems = append(problems, err)
		}
	}

	for _, scope := range []ast.IsScopeNode{p.Principal, p.Action, p.Resource} {
		switch s := scope.(type) {
		case ast.ScopeTypeEq:
			check(s.Entity)
		case ast.ScopeTypeIn:
			check(s.Entity)
		case ast.ScopeTypeIsIn:
			check(s.Entity)
		}
	}

	for _, c := range p.Conditions {
		constant, nodes := true, 0
		ast.Inspect(ast.NewNode(c.Body), func(n ast.IsNode) bool {
			nodes++
			switch v := n.(type) {
			case ast.NodeTypeVariable:
				constant = false
			case ast.NodeValue:
				if id, ok := v.Value.(types.EntityUID); ok {
					check(id)
				}
			case ast.NodeTypeLike:
				if !hasWildcard(v.Value) {
					bad("like %s: the pattern has no *: use == instead", v.Value.MarshalCedar())
				}
			case ast.NodeTypeContains:
				access, isAccess := v.Left.(ast.NodeTypeAccess)
				value, isValue := v.Right.(ast.NodeValue)
				if isAccess && isValue && access.Value == "active" {
					if name, ok := value.Value.(types.String); ok && !slices.Contains(l.times, string(name)) {
						problems = append(problems, noSuch("schedule", string(name), l.times))
					}
				}
			}
			return nodes <= maxNodes
		})

		if nodes > maxNodes {
			bad("a condition has more than %d terms: split its list across several rules", maxNodes)
		}
		if constant {
			bad("a condition does not depend on the request")
		}
	}
	return errors.Join(problems...)
}

func (l *linter) entity(id types.EntityUID) error {
	if id.Type == typeUser || id.Type == typeGroup {
		if name := string(id.ID); id.Type == typeGroup && strings.HasPrefix(name, identity.ServiceProvider+"/") &&
			!slices.Contains(l.groups, name) {
			return fault.New(fault.NotFound, "no service is in group %.80q%s", name, names.Suggest(name, l.groups))
		}
		return checkQualified(id.Type, string(id.ID))
	}
	known, closed := l.names[id.Type]
	if _, found := slices.BinarySearch(known, string(id.ID)); closed && !found {
		return noSuch(strings.ToLower(string(id.Type)), string(id.ID), known)
	}
	return nil
}

// hasWildcard reports whether a pattern holds an unescaped *.
func hasWildcard(p types.Pattern) bool {
	text := p.MarshalCedar()
	for i := 0; i < len(text); i++ {
		switch text[i] {
		case '\\':
			i++
		case '*':
			return true
		}
	}
	return false
}

// schemaWord matches an identifier in the schema. In a validator message, backticked matches the offending
// identifier, and forAction matches the action that the message is about.
var (
	schemaWord = lazy.MustCompile(`[A-Za-z]+`)
	backticked = lazy.MustCompile("`([^`]+)`")
	forAction  = lazy.MustCompile(` for Action::"(\w+)"`)
)

// explain merges validator messages that differ only in their action, sorts them, and adds suggestions.
func (l *linter) explain(problems []error) []error {
	actions := map[string][]string{}
	for _, e := range problems {
		action := ""
		if m := forAction.FindStringSubmatch(e.Error()); m != nil {
			action = m[1]
		}
		message := forAction.ReplaceAllString(e.Error(), "")
		actions[message] = append(actions[message], action)
	}

	var out []error
	for _, message := range sortedKeys(actions) {
		text := message
		if names := sorted(actions[message]); names[0] != "" {
			text += " (for " + strings.Join(names, ", ") + ")"
		}
		out = append(out, fault.New(fault.Invalid, "%s%s", text, l.hint(message)))
	}
	return out
}

// hint suggests a correction for the first identifier in a validator message that is not in the schema.
func (l *linter) hint(message string) string {
	for _, m := range backticked.Compiled().FindAllStringSubmatch(message, -1) {
		for _, word := range schemaWord.FindAllString(m[1], -1) {
			if slices.Contains(l.words, word) {
				continue
			}
			if hint := names.Guess(word, l.words); hint != "" {
				return hint
			}
		}
	}
	return ""
}
