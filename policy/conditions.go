package policy

import (
	"slices"
	"strings"

	"github.com/cedar-policy/cedar-go"
	publicast "github.com/cedar-policy/cedar-go/ast"
	"github.com/cedar-policy/cedar-go/x/exp/ast"
)

// truth is a value of three-valued logic.
type truth uint8

const (
	maybe truth = iota
	yes
	no
)

// outcome is the result of a condition for a sample. A request can be evaluated in up to three readings,
// such as its path as written and as an application may understand it. The low bits say in which readings
// the condition holds.
type outcome uint8

const (
	fails   outcome = 0
	holds   outcome = 1<<readingCount - 1
	unsure  outcome = 1 << readingCount // the bits tell samples apart, but prove nothing
	pending         = unsure << 1       // the request does not have all that the condition reads yet
)

func (o outcome) truth() truth {
	switch o {
	case holds:
		return yes
	case fails:
		return no
	}
	return maybe
}

// reading is one way in which a decision evaluates a request.
type reading uint8

const (
	asWritten    reading = iota
	asRespelled          // see respeller; for a personal account, by its real name
	asOpening            // without the account, as when a connection opens
	readingCount = 3
)

// condition is a part of a rule that a search evaluates as a whole. In the short form, it is one key.
type condition struct {
	reads needs
	terms []*term
	// policies hold where the condition does, by reading. A reading without a policy is the same as asWritten.
	policies [readingCount]*cedar.Policy
	// builtIn replaces the policies for a condition that is not written in the rule.
	builtIn func(*route, *Request) bool
	// heads are set if the condition holds only for a path or a name that begins with one of them.
	heads []string
	keys  *indexKeys // nil if the condition cannot be indexed
}

// logic says how the conditions of a rule combine: it is one of them, or parts of which all or any must hold.
type logic struct {
	condition int // -1 if it has parts
	anyPart   bool
	parts     []logic
}

func (l *logic) truth(outcomes []outcome) truth {
	if l.condition >= 0 {
		return outcomes[l.condition].truth()
	}

	result, decisive := yes, no
	if l.anyPart {
		result, decisive = no, yes
	}
	for i := range l.parts {
		switch l.parts[i].truth(outcomes) {
		case decisive:
			return decisive
		case maybe:
			result = maybe
		}
	}
	return result
}

// breakdown is a rule, divided into conditions. It leaves out the principal scope and, in the short form, all
// that depends only on the caller: see [route.applicable].
type breakdown struct {
	conditions []*condition
	logic      logic
}

func newBreakdown(r *rule) *breakdown {
	b := &breakdown{logic: logic{condition: -1}}
	require := func(l logic) { b.logic.parts = append(b.logic.parts, l) }
	builtIn := func(reads needs, f func(*route, *Request) bool) {
		require(b.add(&condition{reads: reads, builtIn: f}))
	}

	if slices.Contains(r.actions[:], false) {
		builtIn(needMethod, func(_ *route, req *Request) bool { return r.actions[actionNumber(req.Method)] })
	}
	if r.permitsTools() {
		builtIn(needPath, func(rt *route, req *Request) bool { return !rt.endpoints.exclude(req) })
	}
	if r.withholds(Operation{Account: OwnAccount}) {
		builtIn(needAccount, func(_ *route, req *Request) bool { return !r.withholds(req.Operation) })
	}

	for i, c := range r.tree.Conditions {
		if i == 0 && r.who.anyOf != nil || r.short && clauseNeeds(c)&needContext == 0 {
			continue
		}

		negated := c.Condition == ast.ConditionUnless
		f := normalize(c.Body, negated)
		if propertiesIn(f.reads) > 1 {
			require(b.addTerms(r, f))
		} else { // Cedar looks a value up in a long list much faster than the search could
			require(b.add(newCondition(r, c.Body, negated, f)))
		}
	}
	return b
}

func (b *breakdown) add(c *condition) logic {
	b.conditions = append(b.conditions, c)
	return logic{condition: len(b.conditions) - 1}
}

// addTerms makes a condition of each term of a formula.
func (b *breakdown) addTerms(r *rule, f *formula) logic {
	if f.term != nil {
		return b.add(newCondition(r, f.term.written, f.term.negated, f))
	}

	l := logic{condition: -1, anyPart: f.any}
	for _, part := range f.parts {
		l.parts = append(l.parts, b.addTerms(r, part))
	}
	return l
}

// propertiesIn counts the properties of a request that have one of these attributes.
func propertiesIn(reads needs) (n int) {
	for _, p := range properties() {
		if p.reads&reads != 0 {
			n++
		}
	}
	return n
}

// newCondition compiles an expression of a rule. f is its formula.
func newCondition(r *rule, n ast.IsNode, negated bool, f *formula) *condition {
	compile := func(n ast.IsNode) *cedar.Policy {
		p := ast.Permit()
		p.Conditions = []ast.ConditionType{{Condition: ast.Condition(!negated), Body: n}}
		return cedar.NewPolicyFromAST((*publicast.Policy)(p))
	}
	c := &condition{reads: f.reads, terms: slices.Collect(f.terms())}
	c.policies[asWritten] = compile(n)

	// A permit of the short form that holds for a path also holds for its other spellings.
	switch {
	case c.reads&(needPath|needUnder) != 0 && (r.forbid || !r.short):
		c.policies[asRespelled] = compile((&respeller{paths: map[string]bool{}}).clause(n))
	case c.reads&needAccount != 0 && r.readsRealName():
		c.policies[asRespelled] = c.policies[asWritten]
	}
	if c.reads&needAccount != 0 {
		c.policies[asOpening] = c.policies[asWritten]
	}

	isPath := c.reads&(needPath|needUnder) != 0
	if r.short && (c.reads&(needHost|needOperation) != 0 || isPath && !r.forbid) {
		for _, t := range c.terms {
			if !t.guard {
				c.heads = append(c.heads, strings.TrimSuffix(t.text(), "*"))
			}
		}
	}
	c.keys = newIndexKeys(c, f)
	return c
}
