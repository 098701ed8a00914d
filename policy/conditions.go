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

// outcome is the result of evaluating a condition for a sample request. A decision can evaluate up to three
// interpretations (readings) of a request, such as with its path as written and with its path normalized.
// Each reading has one low bit, which is set if the condition is true in that reading.
type outcome uint8

const (
	fails outcome = 0
	holds outcome = 1<<readingCount - 1
	// unsure marks an unreliable result: the low bits still tell samples apart, but do not prove that the
	// condition is true or false.
	unsure  outcome = 1 << readingCount
	pending         = unsure << 1 // the condition reads a property that is not assigned yet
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

// reading is one interpretation of a request that a decision evaluates.
type reading uint8

const (
	asWritten    reading = iota
	asRespelled          // with the normalized path (see respeller), or a personal account's real name
	asOpening            // without the account, as when a connection opens
	readingCount = 3
)

// condition is a part of a rule that a search evaluates as a unit. In a short-form rule, it corresponds to
// one key.
type condition struct {
	reads needs
	terms []*term
	// policies holds, for each reading, a Cedar policy that matches if the condition is true. A nil entry means
	// that the reading has the same result as asWritten.
	policies [readingCount]*cedar.Policy
	// builtIn is used instead of policies for an implicit condition that is not written in the rule.
	builtIn func(*route, *Request) bool
	// heads, if set, are prefixes. The condition can be true only for a path or name that starts with one of
	// them.
	heads []string
	keys  *indexKeys // nil if the condition cannot be indexed
}

// logic is a node in the AND/OR tree that combines a rule's conditions. It is either a single condition, or a
// list of parts of which all or any must be true.
type logic struct {
	condition int // index of the condition, or -1 if the node has parts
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

// breakdown is a rule split into conditions. It omits the principal scope and, for short-form rules,
// everything that depends only on the caller. See [route.applicable].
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
		} else { // keep it whole: Cedar searches a long list much faster than the walk could
			require(b.add(newCondition(r, c.Body, negated, f)))
		}
	}
	return b
}

func (b *breakdown) add(c *condition) logic {
	b.conditions = append(b.conditions, c)
	return logic{condition: len(b.conditions) - 1}
}

// addTerms adds one condition for each term of a formula.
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

// propertiesIn returns how many request properties include any of the attributes in reads.
func propertiesIn(reads needs) (n int) {
	for _, p := range properties() {
		if p.reads&reads != 0 {
			n++
		}
	}
	return n
}

// newCondition compiles a rule's expression n to a condition. f is the formula for n.
func newCondition(r *rule, n ast.IsNode, negated bool, f *formula) *condition {
	compile := func(n ast.IsNode) *cedar.Policy {
		p := ast.Permit()
		p.Conditions = []ast.ConditionType{{Condition: ast.Condition(!negated), Body: n}}
		return cedar.NewPolicyFromAST((*publicast.Policy)(p))
	}
	c := &condition{reads: f.reads, terms: slices.Collect(f.terms())}
	c.policies[asWritten] = compile(n)

	// A short-form permit that matches a path also matches its other spellings, so it needs no variant for
	// normalized paths.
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
