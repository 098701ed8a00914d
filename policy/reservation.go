package policy

import (
	"net/http"
	"reflect"
	"slices"
	"strings"

	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"
	"github.com/cedar-policy/cedar-go/x/exp/eval"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// The author of {groups: [admins], paths: [/admin/]} usually wants to reserve /admin/, the permit's target,
// for administrators. This file sorts the route's other permits into those that grant the target deliberately
// and those that merely include it, and builds the forbid that overrides the latter. See docs/decisions/0112.
//
// A condition is flagged as ineffective only if its rule adds nothing, because partly overlapping rules are
// usually intended alternatives.

// targetKinds lists the attributes by which a permit can select a part of its route. It is read-only.
var targetKinds = [...]needs{needPath | needUnder, needTool, needAccount, needHost}

// reservation describes how to restrict part of a route, such as /admin/, to the callers of one permit:
// which broader permits a new forbid rule must override, and which permits are exempt. The permit is the
// one that the embedded voidCheck is checking, and the part of the route that it selects is called its
// target.
type reservation struct {
	*voidCheck
	target  []ast.ConditionType // the permit's conditions that select the target
	members []*Slice            // the permit's callers

	wider      []*rule // permits that the forbid overrides
	exceptions []exception
}

// exception is a permit that keeps its access to the target.
type exception struct {
	permit *rule
	limits []ast.IsNode // additional conditions on the exception
	note   string       // describes the limits in messages
}

// reserve works out how to reserve the target of the permit being checked. It returns nil if the permit
// applies to the whole route.
func (c *voidCheck) reserve() *reservation {
	_, target := split(c.withOperation(slices.Clone(c.rule.tree.Conditions)), needHTTP|needOperation)
	if (target == nil || c.selects(c.rule) == 0) && !c.rule.onlyWrites() {
		return nil
	}

	v := &reservation{voidCheck: c, members: c.callersOf(c.rule), exceptions: []exception{{permit: c.rule}}}
	if target != nil {
		v.target = []ast.ConditionType{when(target)}
	}
	if c.rule.listsReadMethod() {
		v.target, _ = split(v.target, needMethod)
	}

	if c.all == nil {
		c.all = &Slice{rules: c.at.rules()}
	}
	for _, other := range c.others(c.all).rules {
		named, onlyNamed := v.namedPart(other)
		switch {
		case c.rule.onlyWrites() && !sharesMethod(other, c.rule):
		case onlyNamed || v.extendsAdminRule(other):
			v.exceptions = append(v.exceptions, exception{permit: other})
		default:
			v.wider = append(v.wider, other)
			if named != nil {
				v.exceptions = append(v.exceptions, exception{other, named, " in part"})
			}
		}
	}
	return v
}

// extendsAdminRule reports whether the checked permit merely opens part of another group's admin path to more
// users, such as /admin/logs/ to auditors. It returns false if the permit has a safeguard such as MFA,
// because such a permit is assumed to restrict that part.
func (v *reservation) extendsAdminRule(other *rule) bool {
	adminPaths, own := other.adminPaths(), v.rule.valueTerms(needPath|needUnder)
	return !other.isBroad() && v.rule.needs&needSafeguard == 0 && len(own) > 0 &&
		!slices.ContainsFunc(own, func(t *term) bool { return !t.isWithin(adminPaths) })
}

// namedPart finds the paths, tools, accounts or hosts within the reserved target that the permit other
// lists explicitly, such as /admin/logs/ within /admin/. It returns conditions that match them, or nil if
// there are none. The second result is true if that permit grants nothing else within the target.
func (v *reservation) namedPart(other *rule) (conditions []ast.IsNode, only bool) {
	// A broad permit that lists exactly the same target is the mistake being reported, so it gets no exception.
	repeats := other.isBroad() && v.repeatsTarget(other)
	kinds := v.selects(v.rule)
	if kinds == 0 { // the target is a list of methods
		return nil, !repeats && (v.selects(other) != 0 || other.onlyWrites())
	}

	only = true
	for _, kind := range targetKinds {
		if kinds&kind == 0 {
			continue
		}

		var within []ast.Node
		own := v.rule.valueTerms(kind)
		for _, t := range other.valueTerms(kind) {
			v.steps += len(own) / 16
			covers := slices.ContainsFunc(own, t.includes)
			if t.isWithin(own) && !(repeats && covers) {
				within = append(within, ast.NewNode(t.written))
			} else if covers {
				only = false
			}
		}
		if within == nil {
			return nil, false
		}

		if kind&needOperation != 0 {
			name := strings.TrimPrefix(own[0].attribute, "context.")
			conditions = append(conditions, ast.Context().Has(types.String(name)).AsIsNode())
		}
		conditions = append(conditions, anyOf(within).AsIsNode())
	}
	return conditions, only
}

// repeatsTarget reports whether another permit grants the whole target, with no other kind of condition.
func (v *reservation) repeatsTarget(other *rule) bool {
	for i, has := range v.rule.actions {
		if has && !other.actions[i] {
			return false
		}
	}

	var compared needs
	for _, kind := range targetKinds {
		theirs := other.valueTerms(kind)
		for _, t := range v.rule.valueTerms(kind) {
			compared |= kind
			if !t.isWithin(theirs) {
				return false
			}
		}
	}
	return other.needs&needContext&^compared == 0
}

// includesMembers reports whether the rules prove that another permit applies to all callers of the checked
// permit.
func (v *reservation) includesMembers(other *rule) bool {
	return len(v.members) > 0 &&
		!slices.ContainsFunc(v.members, func(sl *Slice) bool { return !v.appliesTo(other, sl) })
}

// forbid returns a policy that denies access to the target, except for what the exceptions allow.
//
// A suggested forbid applies to every principal, with one exception for each rule that lists the path. It
// fails closed: a rule for the whole route gets no exception, regardless of whom it names. A forbid for only
// the narrow rule's group would silence the warning and leave the path open to everyone else.
func (v *reservation) forbid() *ast.Policy {
	p := ast.Forbid()
	p.Resource, p.Conditions = v.rule.tree.Resource, slices.Clone(v.target)
	if v.rule.onlyWrites() { // otherwise cover all methods, so that denying reads also denies writes
		p.Action = v.rule.tree.Action
	}

	implied := []ast.IsNode{ast.True().AsIsNode(), scopeCondition(ast.Action(), p.Action)}
	if _, target := split(v.rule.tree.Conditions, needHTTP|needOperation); target != nil {
		implied = append(implied, slices.DeleteFunc(conjuncts(target),
			func(n ast.IsNode) bool { return normalize(n, false).reads&needMethod != 0 })...)
	}

	// Use a separate clause for each exception, because every clause that names a group is dropped from a
	// forbid when the user's groups are unknown.
	for _, e := range v.exceptions {
		parts := slices.DeleteFunc(append(e.permit.requirements(), e.limits...), func(n ast.IsNode) bool {
			_, isHas := n.(ast.NodeTypeHas) // the validator requires "has" tests in every clause
			return !isHas && slices.ContainsFunc(implied, func(m ast.IsNode) bool { return reflect.DeepEqual(n, m) })
		})

		all := ast.True()
		for i, n := range parts {
			if i == 0 {
				all = ast.NewNode(n)
			} else {
				all = all.And(ast.NewNode(n))
			}
		}
		p.Unless(all)
	}
	return p
}

// callersOf returns a Slice for each class of caller that a permit names.
func (c *voidCheck) callersOf(permit *rule) []*Slice {
	return slices.DeleteFunc(slices.Concat(c.audiences(permit)...),
		func(sl *Slice) bool { return !c.appliesTo(permit, sl) })
}

// appliesTo reports whether a slice's caller meets a permit's conditions on the caller. Membership in the
// slice is not sufficient for a Cedar clause that also reads the request.
func (c *voidCheck) appliesTo(permit *rule, sl *Slice) bool {
	if listed := slices.Contains(sl.rules, permit); !listed || permit.short {
		return listed
	}

	_, onCaller := split(permit.tree.Conditions, readsCaller)
	if onCaller == nil {
		return true
	}
	result, err := eval.Eval(onCaller, c.set.try(&sl.request, c.at.route, readsCaller).env)
	return err == nil && result == types.True
}

// selects returns the kinds of targets by which a permit is restricted to a part of the route.
func (c *voidCheck) selects(r *rule) (kinds needs) {
	isEverything := func(t *term) bool { return t.text() == "*" || t.admits(c.at.Path+"/"+otherName) }
	for _, kind := range targetKinds {
		if values := r.valueTerms(kind); len(values) > 0 && !slices.ContainsFunc(values, isEverything) {
			kinds |= kind
		}
	}
	return kinds
}

// requirements returns the expressions that must all be true for a rule to match on one of its routes.
func (r *rule) requirements() []ast.IsNode {
	p := r.printable()
	all := []ast.IsNode{scopeCondition(ast.Principal(), p.Principal), scopeCondition(ast.Action(), p.Action)}
	conditions, _ := split(p.Conditions, 0)
	for _, c := range conditions {
		all = append(all, conjuncts(c.Body)...)
	}
	return all
}

// valueTerms returns the rule's terms that compare an attribute in reads with a literal or a pattern.
func (r *rule) valueTerms(reads needs) (out []*term) {
	if r.needs&reads == 0 {
		return nil
	}

	for _, c := range r.breakdown().conditions {
		for _, t := range c.terms {
			if t.reads&reads != 0 && t.attribute != "" && !t.guard && !t.negated {
				out = append(out, t)
			}
		}
	}
	return out
}

// admits reports whether a term from valueTerms matches a path or name.
func (t *term) admits(value string) bool {
	if t.reads == needUnder {
		return below(value, t.text())
	}
	return fits(value, t.text())
}

// includes reports whether a term from valueTerms matches every value that other matches.
func (t *term) includes(other *term) bool {
	if other.reads == needUnder {
		return t.admits(other.text() + "/" + otherName)
	}
	return t.admits(other.text())
}

func (t *term) isWithin(others []*term) bool {
	return slices.ContainsFunc(others, func(other *term) bool { return other.includes(t) })
}

func (r *rule) onlyWrites() bool { return !r.actions[actionNumber(http.MethodGet)] }

// listsReadMethod reports whether a condition lists GET, as it does for `methods: [read, PROPFIND]`.
func (r *rule) listsReadMethod() bool {
	return slices.ContainsFunc(r.valueTerms(needMethod),
		func(t *term) bool { return t.text() == "read" || t.text() == http.MethodGet })
}

func sharesMethod(a, b *rule) bool {
	for i, has := range a.actions {
		if has && b.actions[i] {
			return true
		}
	}
	return false
}

// isBroad reports whether a permit applies to anyone, to all authenticated callers, or to entire email
// domains.
func (r *rule) isBroad() bool { return len(r.who.ids()) == 0 && len(r.groups) == 0 && r.emails == nil }

// isAdminName reports whether a path or group name suggests administrators, such as /wp-admin or
// okta/administrators.
func isAdminName(name string) bool {
	name = strings.TrimSuffix(strings.TrimSuffix(strings.ToLower(name), "s"), "istrator")
	head, found := strings.CutSuffix(name, "admin")
	return found && !strings.HasSuffix(strings.TrimRight(head, "-_ "), "non")
}

func (r *rule) adminPaths() []*term {
	return slices.DeleteFunc(r.valueTerms(needPath|needUnder),
		func(t *term) bool { return !isAdminName(t.text()) })
}

func (r *rule) hasAdminPath() bool { return len(r.adminPaths()) > 0 }

// isService reports whether an entity is a service or a group of services.
func isService(id types.EntityUID) bool {
	return id.Type == typeService || strings.HasPrefix(string(id.ID), identity.ServiceProvider+"/")
}
