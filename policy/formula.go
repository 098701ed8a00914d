package policy

import (
	"iter"
	"slices"
	"strings"

	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"
	"github.com/cedar-policy/cedar-go/x/exp/eval"
)

// Inputs that a formula can read, in addition to the request attributes in needs.
const (
	readsCaller  = needUser | needGroups
	readsRoute   = needGroups << 1
	readsNothing = needGroups << 2 // reads no request attribute
)

// formula is a policy in negation normal form. It is either a single term, or a list of parts of which all or
// any must be true. Each value in a list becomes a separate term.
type formula struct {
	term     *term
	any      bool
	parts    []*formula
	reads    needs
	lastHeld int // for an OR, the index of the last satisfied part, which is tried first
}

// term is a single comparison in a formula.
type term struct {
	written ast.IsNode
	negated bool
	reads   needs
	// attribute is the attribute that the term compares with a single literal or pattern, such as
	// context.http.path. It is empty for more complex terms.
	attribute string
	// guard is set if the term only tests for an optional attribute or a type, rather than for a value.
	guard bool
	// unknown holds the term's "has" tests for attributes that are not in the schema.
	unknown  []ast.NodeTypeHas
	literals []types.Value
	patterns []string // like patterns, with each wildcard replaced by NUL

	second ast.IsNode // form for normalized paths (see respeller); nil until needed
}

const wildcard = "\x00"

// attributes maps each attribute that a term can compare to what it needs from the request. A test checks it
// against the schema. It is read-only.
var attributes = map[string]needs{
	"principal": needGroups, "principal.email": needEmail, "principal.domain": needDomain,
	"action": needMethod, "context.tool": needTool, "context.account": needAccount,
	"resource": readsRoute, "resource.sensitivity": readsRoute, "resource.regions": readsRoute,

	"context": needContext, "context.http": needHTTP, "context.session": needSession, "context.time": needTime,

	"context.http.method": needMethod, "context.http.host": needHost, "context.http.path": needPath,
	"context.http.under": needUnder, "context.time.now": needNow, "context.time.active": needActive,

	"context.session.ip": needIP, "context.session.region": needRegion, "context.session.amr": needAMR,
	"context.session.authAge": needAuthAge, "context.session.mfaAge": needMFAAge,
	"context.session.keyringAge": needKeyringAge, "context.session.acr": needACR,
	"context.session.devices": needDevices,
}

// formulaOf returns the formula under which a rule applies, ignoring its resource scope.
func formulaOf(r *rule) *formula {
	p := r.tree
	if r.emails != nil { // no other clause reads the address, so one address represents the list
		p = withEmails(p, stringSet(r.emails.written[:1]))
	}
	parts := []*formula{scopeFormula(ast.Principal(), p.Principal), scopeFormula(ast.Action(), p.Action)}
	for _, c := range p.Conditions {
		parts = append(parts, normalize(c.Body, c.Condition == ast.ConditionUnless))
	}
	return join(false, parts...)
}

func scopeFormula(of ast.Node, scope ast.IsScopeNode) *formula {
	return normalize(scopeCondition(of, scope), false)
}

// scopeCondition converts a scope to an expression. An unrestricted scope becomes the literal true.
func scopeCondition(of ast.Node, scope ast.IsScopeNode) ast.IsNode {
	is := ast.True()
	switch s := scope.(type) {
	case ast.ScopeTypeEq:
		is = of.Equal(ast.Value(s.Entity))
	case ast.ScopeTypeIn:
		if s.Entity != uid(typeAction, "http") {
			is = of.In(ast.Value(s.Entity))
		}
	case ast.ScopeTypeIs:
		is = of.Is(s.Type)
	case ast.ScopeTypeIsIn:
		is = of.IsIn(s.Type, ast.Value(s.Entity))
	case ast.ScopeTypeInSet:
		var set []ast.Node
		for _, id := range s.Entities {
			set = append(set, ast.Value(id))
		}
		is = of.In(ast.Set(set...))
	}
	return is.AsIsNode()
}

// join combines parts with OR if anyPart is true and with AND otherwise, flattening nested formulas of the
// same kind. An empty AND is true, and an empty OR is false.
func join(anyPart bool, parts ...*formula) *formula {
	f := &formula{any: anyPart}
	for _, p := range parts {
		f.reads |= p.reads
		switch {
		case p.term != nil || p.any != anyPart:
			f.parts = append(f.parts, p)
		case f.parts == nil: // avoid repeatedly copying a long chain of ||
			f.parts = p.parts
		default:
			f.parts = append(f.parts, p.parts...)
		}
	}
	if len(f.parts) == 1 {
		return f.parts[0]
	}
	return f
}

// normalize converts a condition, or its negation if negated is true, to a formula.
func normalize(n ast.IsNode, negated bool) *formula {
	expand := func(anyPart bool, set ast.IsNode, test func(ast.Node) ast.Node) *formula {
		list, ok := set.(ast.NodeTypeSet)
		if !ok {
			return termFormula(n, negated)
		}
		parts := make([]*formula, len(list.Elements))
		for i, e := range list.Elements {
			parts[i] = normalize(test(ast.NewNode(e)).AsIsNode(), negated)
		}
		return join(anyPart != negated, parts...)
	}

	switch v := n.(type) {
	case ast.NodeValue:
		return &formula{any: (v.Value == types.True) == negated, reads: readsNothing}
	case ast.NodeTypeNot:
		return normalize(v.Arg, !negated)
	case ast.NodeTypeNotEquals:
		return normalize(ast.NodeTypeEquals(v), !negated)
	case ast.NodeTypeAnd:
		return join(negated, normalize(v.Left, negated), normalize(v.Right, negated))
	case ast.NodeTypeOr:
		return join(!negated, normalize(v.Left, negated), normalize(v.Right, negated))
	case ast.NodeTypeIfThenElse:
		if !hasChoice(v.If) { // the condition is duplicated, so nested ifs would grow exponentially
			return join(true, join(false, normalize(v.If, false), normalize(v.Then, negated)),
				join(false, normalize(v.If, true), normalize(v.Else, negated)))
		}
	case ast.NodeTypeIsIn:
		in := ast.NewNode(v.Left).In(ast.NewNode(v.Entity))
		return join(negated, normalize(v.NodeTypeIs, negated), normalize(in.AsIsNode(), negated))
	case ast.NodeTypeIn:
		return expand(true, v.Right, ast.NewNode(v.Left).In)
	case ast.NodeTypeContains:
		return expand(true, v.Left, ast.NewNode(v.Right).Equal)
	case ast.NodeTypeContainsAll:
		return expand(false, v.Right, ast.NewNode(v.Left).Contains)
	case ast.NodeTypeContainsAny:
		if _, ok := v.Left.(ast.NodeTypeSet); ok {
			return expand(true, v.Left, ast.NewNode(v.Right).Contains)
		}
		return expand(true, v.Right, ast.NewNode(v.Left).Contains)
	}
	return termFormula(n, negated)
}

func hasChoice(n ast.IsNode) (found bool) {
	ast.Inspect(ast.NewNode(n), func(n ast.IsNode) bool {
		_, is := n.(ast.NodeTypeIfThenElse)
		found = found || is
		return !found
	})
	return found
}

func termFormula(n ast.IsNode, negated bool) *formula {
	t := newTerm(n, negated)
	return &formula{term: t, reads: t.reads}
}

func newTerm(n ast.IsNode, negated bool) *term {
	t := &term{written: n, negated: negated}
	ast.Inspect(ast.NewNode(n), t.note)
	t.attribute = compared(n)
	switch v := n.(type) {
	case ast.NodeTypeIs:
		t.guard = true
	case ast.NodeTypeHas:
		if path := askedFor(v); path != "" {
			t.attribute, t.guard = path, true
		}
	}
	if t.reads&^readsRoute == 0 {
		t.reads |= readsNothing
	}
	return t
}

// askedFor returns the path of the schema attribute that a "has" expression tests for, or "" if there is no
// such attribute.
func askedFor(has ast.NodeTypeHas) string {
	path := pathOf(has.Arg) + "." + string(has.Value)
	if attributes[path] == 0 || strings.Contains(string(has.Value), ".") {
		return ""
	}
	return path
}

// note records the attributes and literals in one AST node of the term. It reports whether to descend into
// the node.
func (t *term) note(n ast.IsNode) bool {
	switch v := n.(type) {
	case ast.NodeTypeVariable, ast.NodeTypeAccess:
		reads := attributes[pathOf(n)]
		t.reads |= reads
		if access, ok := n.(ast.NodeTypeAccess); ok && reads == 0 { // an attribute of a computed record or entity
			t.reads |= attributeNeeds(access.Value)
		}
		return reads == 0
	case ast.NodeTypeHas:
		of := attributes[pathOf(v.Arg)]
		if of != 0 && askedFor(v) == "" {
			t.unknown = append(t.unknown, v)
		}
		t.reads |= attributes[askedFor(v)]
		return of == 0
	case ast.NodeValue:
		t.literals = append(t.literals, v.Value)
	case ast.NodeTypeLike:
		t.patterns = append(t.patterns, patterns(ast.ConditionType{Body: v}, wildcard)...)
	case ast.NodeTypeExtensionCall:
		if !isLiteral(n) {
			break
		}
		if value, err := eval.Eval(n, eval.Env{}); err == nil {
			t.literals = append(t.literals, value)
		}
		return false
	}
	return true
}

// pathOf returns the dotted path of a variable or attribute access, such as context.http.path. It returns ""
// for any other expression.
func pathOf(n ast.IsNode) string {
	switch v := n.(type) {
	case ast.NodeTypeVariable:
		return string(v.Name)
	case ast.NodeTypeAccess:
		if of := pathOf(v.Arg); of != "" {
			return of + "." + string(v.Value)
		}
	}
	return ""
}

// isLiteral reports whether an expression is one value, such as "a" or ip("10.0.0.0/8").
func isLiteral(n ast.IsNode) bool {
	if call, ok := n.(ast.NodeTypeExtensionCall); ok {
		return !slices.ContainsFunc(call.Args, func(arg ast.IsNode) bool { return !isLiteral(arg) })
	}
	_, ok := n.(ast.NodeValue)
	return ok
}

// compared returns the attribute that n compares with a literal, or "" if n is not such a comparison.
func compared(n ast.IsNode) string {
	var sides ast.BinaryNode
	literal := ast.True().AsIsNode()
	switch v := n.(type) {
	case ast.NodeTypeEquals:
		sides = v.BinaryNode
	case ast.NodeTypeLessThan:
		sides = v.BinaryNode
	case ast.NodeTypeLessThanOrEqual:
		sides = v.BinaryNode
	case ast.NodeTypeGreaterThan:
		sides = v.BinaryNode
	case ast.NodeTypeGreaterThanOrEqual:
		sides = v.BinaryNode
	case ast.NodeTypeContains:
		sides = v.BinaryNode
	case ast.NodeTypeHasTag:
		sides = v.BinaryNode
	case ast.NodeTypeIn:
		sides = v.BinaryNode
	case ast.NodeTypeIs:
		sides = ast.BinaryNode{Left: v.Left, Right: literal}
	case ast.NodeTypeLike:
		sides = ast.BinaryNode{Left: v.Arg, Right: literal}
	case ast.NodeTypeExtensionCall:
		if v.Name == "isInRange" && len(v.Args) == 2 {
			sides = ast.BinaryNode{Left: v.Args[0], Right: v.Args[1]}
		}
	}

	if isLiteral(sides.Left) {
		sides.Left, sides.Right = sides.Right, sides.Left
	}
	if name := pathOf(sides.Left); isLiteral(sides.Right) && attributes[name] != 0 {
		return name
	}
	return ""
}

// terms yields all terms of a formula.
func (f *formula) terms() iter.Seq[*term] {
	return func(yield func(*term) bool) { f.walk(yield) }
}

func (f *formula) walk(yield func(*term) bool) bool {
	if f.term != nil {
		return yield(f.term)
	}
	return !slices.ContainsFunc(f.parts, func(p *formula) bool { return !p.walk(yield) })
}

// hasValue reports whether the formula has a term that is neither negated nor a guard, and so names a value
// that a request can match.
func (f *formula) hasValue() bool {
	return !f.walk(func(t *term) bool { return t.guard || t.negated })
}

// unnegated returns a formula that consists of only this term, without its negation.
func (t *term) unnegated() *formula { return termFormula(t.written, false) }

// text returns the literal, entity name or pattern of a simple term.
func (t *term) text() string {
	if len(t.patterns) > 0 {
		return strings.ReplaceAll(t.patterns[0], wildcard, "*")
	}
	if len(t.literals) == 0 {
		return ""
	}
	switch v := t.literals[0].(type) {
	case types.String:
		return string(v)
	case types.EntityUID:
		return string(v.ID)
	}
	return t.literals[0].String()
}

// String formats the term in Cedar syntax.
func (t *term) String() string {
	text := clause(ast.ConditionType{Condition: ast.ConditionWhen, Body: t.written})
	text = strings.TrimSuffix(strings.TrimPrefix(text, "when { "), " }")
	if t.negated {
		return "!(" + text + ")"
	}
	return text
}
