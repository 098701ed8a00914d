package policy

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/cedar-policy/cedar-go"
	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// Permits are additive, so a narrow permit with a condition does not restrict a wider permit. For example,
// with [{groups: [eng]}, {groups: [eng], paths: [/admin/], mfa: 15m}], a password is enough to open /admin/.

// safeguard is a kind of condition that protects the access that a permit grants, such as MFA.
type safeguard struct {
	key   string // the short-form key
	reads needs
}

const (
	needMFA       = needAMR | needAuthAge | needMFAAge
	needSafeguard = needSignIn | needIP | needActive
)

func safeguards() []safeguard {
	return []safeguard{{"mfa", needMFA}, {"acr", needACR}, {"devices", needDevices},
		{"ips", needIP}, {"hours", needActive}}
}

// Limits for the search for ineffective conditions.
const (
	maxVoidValues = 64
	maxVoidSteps  = 1_000_000 // for all permits of a route
)

// VoidConditions finds the permits of the given routes whose MFA, acr, device, network or schedule condition
// has no effect. That is the case if, for one of the permit's callers or values, other permits allow the same
// requests without the condition. It skips permits that several routes share.
func (s *Set) VoidConditions(routes []string) (out []Slip) {
	for _, name := range routes {
		if s.routes[name] == nil {
			continue
		}
		out = append(out, (&voidCheck{set: s}).route(name)...)
	}
	return out
}

// voidCheck searches one route's permits for ineffective conditions.
type voidCheck struct {
	set    *Set
	at     *site
	slices map[string]*Slice // by class of caller; see kindOf
	steps  int

	all      *Slice // every rule of the route; nil until reserve needs it
	overlaps map[overlapKey]*overlapIndex

	rule     *rule   // the permit that is being checked
	ignored  []*rule // permits that are treated as absent
	unproven string  // why the current finding is not proven, if it is not
}

// voidFinding describes the ineffective safeguards of a permit.
type voidFinding struct {
	text     string
	wider    string // the label of a permit that bypasses them
	void     needs
	unproven bool
}

func (c *voidCheck) route(name string) (out []Slip) {
	defer func() { // a stored rule must not crash the leader on every status request
		if p := recover(); p != nil {
			out = append(out, unchecked(name, fmt.Sprint(p)))
		}
	}()

	rt := c.set.routes[name]
	permits := c.set.permitsOf(name)
	if len(permits) < 2 {
		return nil
	}

	// Give remedies a separate step budget, so that computing them never makes a result "not proven".
	advisor := &voidCheck{set: c.set}
	for _, c.rule = range permits {
		if scopeEntity(c.rule.tree.Resource) != rt.entity.UID || c.rule.needs&needSafeguard == 0 {
			continue
		}

		c.at = c.set.cachedSite(name)
		advisor.at, advisor.rule = c.at, c.rule
		found := c.firstFinding()
		if s := advisor.withRemedy(found); s.Text != "" {
			s.Owner, s.Unproven, s.Values = Owner{Route: name}, found.unproven, c.rule.requestClauses()
			out = append(out, s)
		}
		if c.steps >= maxVoidSteps {
			return append(out, unchecked(name, tooManyCombinations))
		}
	}
	return out
}

// requestClauses returns the rule's clauses that read the request. They stay the same if only the rule's
// callers change.
func (r *rule) requestClauses() (texts []string) {
	for _, c := range r.tree.Conditions {
		if clauseNeeds(c)&needContext != 0 {
			texts = append(texts, clause(c))
		}
	}
	return texts
}

// firstFinding returns the first finding among the permit's audiences, or nil if its safeguards are effective
// for all of them.
func (c *voidCheck) firstFinding() *voidFinding {
	for _, callers := range c.audiences(c.rule) {
		if found := c.check(callers); found != nil {
			return found
		}
	}
	return nil
}

func unchecked(route, why string) Slip {
	text := fmt.Sprintf("a wider rule may make another rule's conditions ineffective (%s: %s)", notProven, why)
	return Slip{Owner: Owner{Route: route}, Text: text, Unproven: true}
}

// kindOf returns a key that is equal for callers to whom the same rules apply.
func (c *voidCheck) kindOf(who *identity.Identity) string {
	if who.Subject == "" {
		return ""
	}
	return c.set.SameAccess(c.at.name(), who)
}

// sliceOf returns the rules that can apply to a caller who has just signed in.
func (c *voidCheck) sliceOf(who identity.Identity) *Slice {
	kind := c.kindOf(&who)
	if c.slices[kind] != nil {
		return c.slices[kind]
	}

	r := c.set.firstRequest(c.at)
	r.Principal, r.Anonymous = who, who.Subject == ""
	if !r.Anonymous {
		r.Principal.AuthTime = r.Now
	}
	if c.slices == nil {
		c.slices = map[string]*Slice{}
	}
	c.slices[kind] = c.set.Slice(&r)
	c.slices[kind].rules = slices.DeleteFunc(c.slices[kind].rules,
		func(r *rule) bool { return slices.Contains(c.ignored, r) })
	c.steps += ruleSteps * len(c.slices[kind].rules)
	return c.slices[kind]
}

// ruleSteps is the approximate cost of evaluating a whole rule, in steps.
const ruleSteps = 4

// audiences returns one list of callers (an audience) for each group, user, address, domain or service that a
// permit names. The list holds a Slice for each synthetic caller that represents that name. A permit that
// names no callers has a single audience.
func (c *voidCheck) audiences(permit *rule) (out [][]*Slice) {
	seen := map[string]bool{}
	add := func(callers ...identity.Identity) {
		key := ""
		for i := range callers {
			key += c.kindOf(&callers[i]) + "\n"
		}
		if seen[key] || c.steps >= maxVoidSteps {
			return
		}
		seen[key] = true

		var audience []*Slice
		for _, who := range callers {
			if sl := c.sliceOf(who); slices.Contains(sl.rules, permit) {
				audience = append(audience, sl)
			}
		}
		out = append(out, audience)
	}

	for _, named := range namedBy([]*rule{permit}) {
		add(c.at.usersLike(named)...)
	}
	if len(permit.groups) > 1 && permit.testsCaller() { // the permit may require all of the groups
		add(c.at.usersLike(identity.Identity{Groups: permit.groups})...)
	}

	for _, name := range sortedKeys(c.set.services) {
		who := c.set.services[name]
		names := func(id types.EntityUID) bool {
			return id == uid(typeService, name) || slices.Contains(who.Groups, string(id.ID))
		}
		if slices.ContainsFunc(permit.who.ids(), names) {
			add(who)
		}
	}

	if len(seen) == 0 {
		add(append(c.at.usersLike(identity.Identity{}), identity.Identity{})...)
	}
	return out
}

// others returns a slice with only the other permits that may overlap with the permit.
func (c *voidCheck) others(sl *Slice) *Slice {
	others := *sl
	others.rules = slices.DeleteFunc(c.overlapCandidates(sl),
		func(r *rule) bool { return r.forbid || r == c.rule || c.disjoint(r) })
	c.steps += len(sl.rules)/16 + ruleSteps*len(others.rules)
	return &others
}

// disjoint reports whether another permit's paths or names do not overlap with the checked permit's.
func (c *voidCheck) disjoint(other *rule) bool {
	for _, own := range c.rule.breakdown().conditions {
		for _, theirs := range other.breakdown().conditions {
			if own.heads == nil || !theirs.listsValuesOf(own.reads) {
				continue
			}

			c.steps += len(own.heads) * len(theirs.heads) / 64
			overlaps := func(a string) bool {
				return slices.ContainsFunc(theirs.heads,
					func(b string) bool { return strings.HasPrefix(a, b) || strings.HasPrefix(b, a) })
			}
			if !slices.ContainsFunc(own.heads, overlaps) {
				return true
			}
		}
	}
	return false
}

// find searches for a request that matches the given rule (only) and for which accept returns true. If it
// finds none, unproven explains why such a request may still exist.
func (c *voidCheck) find(
	sl *Slice, only *rule, g goal, accept func(*Request, *trial) bool,
) (found *Request, unproven string) {
	if c.steps >= maxVoidSteps {
		return nil, tooManyCombinations
	}

	c.steps += ruleSteps * len(sl.rules)
	q := question{base: sl.request, sides: []*Slice{sl}, goal: g, only: only, everyHost: true,
		budget: max(1, maxVoidSteps-c.steps)}
	w := explore(q, func(r *Request) bool {
		if t := c.try(r, sl, only.needs); len(t.misses(only)) == 0 && accept(r, t) {
			found = r
		}
		return found == nil
	})
	c.steps += w.steps
	return found, w.notProven()
}

// try prepares a trial for the permit and a slice's rules, with the additional attributes in reads.
func (c *voidCheck) try(r *Request, sl *Slice, reads needs) *trial {
	reads |= readsCaller | c.rule.needs
	for _, other := range sl.rules {
		reads |= other.needs
	}
	return c.set.try(r, c.at.route, reads)
}

func matchesAny(t *trial, rules []*rule) bool {
	return slices.ContainsFunc(rules, func(r *rule) bool { return len(t.misses(r)) == 0 })
}

// check checks the whole permit for one audience, and then each value that the permit lists.
func (c *voidCheck) check(callers []*Slice) *voidFinding {
	c.unproven = ""
	sl, needed := c.uncovered(callers, c.rule)
	if sl == nil {
		return c.describe(callers, voidPart{rule: c.rule})
	}
	if needed == nil {
		return nil
	}

	for _, t := range c.values() {
		// The request in needed is allowed only by this permit. That is usually still true after substituting
		// this value, in which case no search is necessary.
		if !matchesAny(c.try(withValue(*needed, t), sl, 0), sl.rules) {
			continue
		}

		c.unproven = ""
		part := voidPart{rule: c.variant(append(slices.Clone(c.rule.tree.Conditions), when(t.written))),
			value: " for " + (&ruleCheck{rule: c.rule}).describe(t)}
		if other, _ := c.uncovered(callers, part.rule); other == nil {
			if found := c.describe(callers, part); found != nil {
				return found
			}
		}
	}
	return nil
}

// uncovered finds a caller whose other permits do not allow every request that r matches. It returns those
// permits and an example request, or nil if there is no such caller. The request is nil if the caller has no
// other permits, or if the search gave up.
func (c *voidCheck) uncovered(callers []*Slice, r *rule) (*Slice, *Request) {
	for _, sl := range callers {
		others := c.others(sl)
		if len(others.rules) == 0 && c.rule.short && (sl.request.hasSignIn() || c.rule.needs&needSignIn == 0) {
			return others, nil
		}

		found, unproven := c.find(others, r, findDenied,
			func(_ *Request, t *trial) bool { return !matchesAny(t, others.rules) })
		// An exhausted budget is reported by voidCheck.route.
		if found != nil || unproven != "" && c.steps >= maxVoidSteps {
			return others, found
		}
		c.unproven = cmp.Or(c.unproven, unproven)
	}
	return nil, nil
}

// voidPart is either the whole permit, or the permit restricted to one of the values that it lists.
type voidPart struct {
	rule  *rule
	value string // such as ` for path "/admin/"`; empty for the whole permit
}

// values returns the paths, tools, accounts and servers that the permit lists. Methods are omitted, because a
// rule for `read` next to a rule for `[read, write]` with MFA is a common way to require MFA for writes.
func (c *voidCheck) values() (out []*term) {
	if !c.rule.short {
		return nil
	}

	for _, part := range c.rule.breakdown().conditions {
		values := slices.DeleteFunc(slices.Clone(part.terms), func(t *term) bool { return t.guard })
		if part.heads != nil && len(values) > 1 && len(values) <= maxVoidValues {
			out = append(out, values...)
		}
	}
	return out
}

// withValue returns a copy of r with its path or name set to a term's value. A prefix keeps its trailing *.
func withValue(r Request, t *term) *Request {
	switch value := t.text(); t.reads {
	case needHost:
		r.Host = value
	case needTool:
		r.Operation.Tool = value
	case needAccount:
		r.Operation = Operation{Account: value}
	default:
		r.Path = value
	}
	return &r
}

func when(n ast.IsNode) ast.ConditionType {
	return ast.ConditionType{Condition: ast.ConditionWhen, Body: n}
}

func unless(n ast.IsNode) ast.ConditionType {
	return ast.ConditionType{Condition: ast.ConditionUnless, Body: n}
}

// variant returns a copy of the permit with different conditions.
func (c *voidCheck) variant(conditions []ast.ConditionType) *rule {
	tree := *c.rule.tree
	tree.Conditions = conditions

	r := newRule(string(c.rule.id), c.rule.source, &tree, c.rule.emails, c.set.actions)
	r.short = c.rule.short
	return r
}

// describe returns a finding that names the permit's safeguards, such as MFA, that can be bypassed for the
// requests that part matches. It returns nil if there are none, for example because the wider permit has the
// same condition or a forbid enforces it.
func (c *voidCheck) describe(callers []*Slice, part voidPart) *voidFinding {
	var keys []string
	var void needs
	var example *Request
	var allowed Decision

	for _, g := range safeguards() {
		rest, guard := split(part.rule.tree.Conditions, g.reads)
		if guard == nil {
			continue
		}

		violating := c.variant(append(c.withOperation(rest), unless(guard)))
		for _, sl := range callers {
			var d Decision
			found, _ := c.find(sl, violating, findAllowed, func(r *Request, _ *trial) bool {
				d = c.set.Decide(r)
				d.Policies = slices.DeleteFunc(d.Policies,
					func(id string) bool { return slices.Contains(c.ignored, c.set.byID[id]) })
				return d.Allow && len(d.Policies) > 0
			})
			if found == nil {
				continue
			}

			keys, void = append(keys, g.key), void|g.reads
			if example == nil {
				example, allowed = found, d
			}
			break
		}
	}
	if example == nil {
		return nil
	}

	wider := c.label(cedar.PolicyID(allowed.Policies[0]))
	return &voidFinding{text: c.text(keys, part, example, wider), wider: wider, void: void,
		unproven: c.unproven != ""}
}

func (c *voidCheck) text(keys []string, part voidPart, example *Request, wider string) string {
	verb := "has"
	if len(keys) > 1 {
		verb = "have"
	}
	if c.unproven != "" {
		verb = "may have"
	}

	text := fmt.Sprintf("%s: %s %s no effect%s, because the wider rule %s allows %s for %s without it",
		c.label(c.rule.id), strings.Join(keys, " and "), verb, part.value, wider, c.requestText(example),
		callerText(example))
	if c.unproven != "" {
		text += " (" + notProven + ": " + c.unproven + ")"
	}
	return text
}

func (c *voidCheck) requestText(r *Request) string {
	text, first := requestLine(r), c.set.firstRequest(c.at)
	if more := c.at.circumstances(r, &first); len(more) > 0 {
		text += " (" + strings.Join(more, "; ") + ")"
	}
	return text
}

func callerText(r *Request) string {
	if r.Anonymous {
		return "anyone"
	}
	return describeCaller(&r.Principal)
}

// label returns a permit's name as its author would recognize it, such as allow[0].
func (c *voidCheck) label(id cedar.PolicyID) string {
	if number, own := strings.CutPrefix(string(id), c.at.name()+"#"); own {
		return "allow[" + number + "]"
	}
	return string(id)
}

// withOperation rewrites short-form conditions to require one of the rule's listed tools or accounts.
// Otherwise a permit would also match requests that have neither, such as opening a connection.
func (c *voidCheck) withOperation(conditions []ast.ConditionType) []ast.ConditionType {
	for i, clause := range conditions {
		if optional, ok := clause.Body.(ast.NodeTypeIfThenElse); ok && c.rule.short {
			conditions[i] = when(ast.NewNode(optional.If).And(ast.NewNode(optional.Then)).AsIsNode())
		}
	}
	return conditions
}

// split separates the conjuncts that read only the attributes in reads from the rest of the conditions. It
// returns those conjuncts as guard, which is nil if there are none.
func split(conditions []ast.ConditionType, reads needs) (rest []ast.ConditionType, guard ast.IsNode) {
	conjoin := func(left, right ast.IsNode) ast.IsNode {
		if left == nil {
			return right
		}
		return ast.NewNode(left).And(ast.NewNode(right)).AsIsNode()
	}

	for _, clause := range conditions {
		if clause.Condition == ast.ConditionUnless {
			clause = when(ast.Not(ast.NewNode(clause.Body)).AsIsNode())
		}

		var kept ast.IsNode
		for _, n := range conjuncts(clause.Body) {
			if own := normalize(n, false).reads; own&reads != 0 && own&^reads&^readsNothing == 0 {
				guard = conjoin(guard, n)
			} else {
				kept = conjoin(kept, n)
			}
		}
		if kept != nil {
			rest = append(rest, when(kept))
		}
	}
	return rest, guard
}

func conjuncts(n ast.IsNode) []ast.IsNode {
	if and, ok := n.(ast.NodeTypeAnd); ok {
		return append(conjuncts(and.Left), conjuncts(and.Right)...)
	}
	return []ast.IsNode{n}
}
