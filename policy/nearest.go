package policy

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"
	"github.com/cedar-policy/cedar-go/x/exp/eval"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// trial evaluates a route's policies one by one for a request, to find out why they do not apply.
type trial struct {
	set       *Set
	route     *route
	request   *Request
	principal types.EntityUID
	groups    []types.EntityUID // the caller's groups that policies name
	action    int
	lacks     needs      // attributes that no request to the route has
	endpoints *endpoints // the route's endpoints, if they exclude the request
	skips     needs      // clauses that read one of these attributes are not evaluated
	env       eval.Env
	parts     *trial // variant with the caller's list-valued groups split; nil if not needed
	named     *trial // variant with a personal account's real name; nil if not needed
}

// try prepares a trial for policies that read the attributes in n.
func (s *Set) try(r *Request, rt *route, n needs) *trial {
	t := &trial{set: s, route: rt, request: r, principal: principalOf(r), action: actionNumber(r.Method),
		groups: s.index.appendOf(nil, &r.Principal), lacks: rt.operations.lacks()}
	if rt.endpoints.exclude(r) {
		t.endpoints = &rt.endpoints
	}

	if parts := s.index.parts(rt, r.Principal.Groups); len(parts) > 0 {
		t.parts = s.try(withParts(r, parts), rt, n)
	}
	if named := byRealName(r); named != nil {
		t.named = s.try(named, rt, n)
	}

	t.env = eval.Env{
		Entities: &entities{set: s, request: r, needs: n, principal: t.principal, route: &rt.entity,
			groups: t.groups},
		Principal: t.principal, Action: s.actions[actionNames[t.action]].UID, Resource: rt.entity.UID,
		Context: s.buildContext(r, n, newScratch()),
	}
	return t
}

// tryCaller prepares a trial that can be used only for [trial.canApply]. It is faster than try, because it
// builds no context.
func (s *Set) tryCaller(r *Request, rt *route) *trial {
	t := s.try(r, rt, readsCaller)
	for _, tr := range []*trial{t, t.parts} {
		if tr != nil {
			tr.skips, tr.named = needContext&^t.lacks, nil
		}
	}
	return t
}

// miss is one condition of a policy that a request does not meet.
type miss struct {
	principal, action bool
	endpoint          string            // describes the endpoints to which the policy is limited
	closed            *Closing          // keeps the policy from admitting the caller; principal is set too
	ownAccount        bool              // the policy does not name the personal account
	blind             bool              // the user's groups are not known
	noAddress         bool              // the clause tests the client's address, which is not known
	clause            ast.ConditionType // the unmet clause, unless principal or action is set
	err               error             // error from evaluating the clause
}

// misses returns all conditions of a policy that the request does not meet. A forbid applies if it matches
// either with or without the user's list-valued groups split into parts. A permit must match both ways.
func (t *trial) misses(r *rule) []miss {
	if t.named != nil && r.readsRealName() && len(t.named.misses(r)) == 0 {
		return nil
	}
	whole := t.unmet(r, t.action)
	if t.parts == nil {
		return whole
	}
	if parts := t.parts.unmet(r, t.action); r.forbid && len(parts) < len(whole) || !r.forbid && len(whole) == 0 {
		return parts
	}
	return whole
}

func (t *trial) unmet(r *rule, action int) []miss {
	var out []miss
	groupsUnknown, scope, clauses := t.set.blindTo(r, &t.request.Principal), &r.who, r.tree.Conditions
	if groupsUnknown && r.forbid {
		scope = &r.blind.who
	}
	if !scope.matches(t.principal, t.groups) {
		out = append(out, miss{principal: true, blind: groupsUnknown})
	} else if c := t.set.closingOf(t.route, r, t.request); c != nil {
		out = append(out, miss{principal: true, closed: c})
	}

	if t.endpoints != nil && r.permitsTools() {
		out = append(out, t.endpoints.miss(t.request))
	}
	if !r.actions[action] {
		return append(out, miss{action: true}) // the clauses may read attributes that this action lacks
	}

	if r.who.anyOf != nil {
		clauses = clauses[1:]
	}
	for _, c := range clauses {
		if groupsUnknown && needsGroups(c) {
			if !r.forbid {
				out = append(out, miss{blind: true, clause: c})
			}
			continue
		}
		if t.skips != 0 && clauseNeeds(c)&t.skips != 0 {
			continue
		}

		mode := t.request.client.mode
		v, err := eval.Eval(mode.clause(r, c), t.env)
		if err != nil || v != types.Boolean(c.Condition == ast.ConditionWhen) {
			out = append(out, miss{clause: c, err: err, noAddress: mode == addressUnknown && readsIP(c.Body)})
		}
	}

	readsAccount := func(m miss) bool { return m.clause.Body != nil && clauseNeeds(m.clause)&needAccount != 0 }
	if r.withholds(t.request.Operation) && !slices.ContainsFunc(out, readsAccount) {
		out = append(out, ownAccountMiss())
	}
	return out
}

// distance estimates how hard it is to meet a policy's missing conditions. Signing in again is easy, a
// managed device may not be available, and joining a group needs approval. A policy for other paths, methods
// or tools is probably not the intended policy at all.
func (r *rule) distance(missing []miss) (sum int) {
	for _, m := range missing {
		n := needPath
		switch {
		case m.principal && (r.who.in.Type == typeGroup || len(r.who.anyOf) > 0):
			n = needGroups
		case m.principal:
			n = needEmail
		case !m.action && m.err == nil:
			n = needsOf(&ast.Policy{Conditions: []ast.ConditionType{m.clause}})
		}

		switch {
		case n&(needHTTP|needOperation) != 0:
			sum += 10
		case n&(needIP|needRegion|needKeyringAge|needTime) != 0:
			sum += 5
		case n&needUser != 0:
			sum += 4
		case n&needGroups != 0:
			sum += 3
		case n&needDevices != 0:
			sum += 2
		default:
			sum++
		}
	}
	return sum
}

// maxNearest limits how many policies are evaluated to explain a denial.
const maxNearest = 32

// Nearest explains the denial of a request that no policy allows. It returns the ID of the policy that comes
// closest to allowing it, and what is missing, such as "in group okta/finance". Both are empty if the route
// has no permit for the caller's type (user or service).
func (s *Set) Nearest(r *Request) (id, missing string) {
	defer func() {
		if recover() != nil { // a bug in the policy engine; the request is denied anyway
			id, missing = "", ""
		}
	}()

	rt, why := s.admit(r)
	if why != "" {
		return "", ""
	}
	permits, n := rt.permits(actionNumber(r.Method), principalOf(r).Type)
	if len(permits) == 0 {
		return "", ""
	}

	t := s.try(s.withClient(r, rt), rt, n)
	var best *rule
	var bestMisses []miss
	minDistance := 0
	for _, p := range permits {
		found := t.misses(p)
		if d := p.distance(found); best == nil || d < minDistance {
			best, bestMisses, minDistance = p, found, d
		}
	}
	return string(best.id), strings.Join(best.texts(bestMisses), " and ")
}

// permits returns up to maxNearest of a route's permits for the given action and principal type, and the
// attributes that they read. If there are none, it falls back to the permits for any action.
func (rt *route) permits(action int, principal types.EntityType) (out []*rule, n needs) {
	add := func(action int) {
		for _, list := range rt.lists[action] {
			for _, r := range list {
				if len(out) < maxNearest && !r.forbid && r.who.isFor(principal) && !slices.Contains(out, r) {
					out, n = append(out, r), n|r.needs
				}
			}
		}
	}
	add(action)
	if len(out) == 0 {
		for other := range rt.lists {
			add(other)
		}
	}
	return out, n
}

const unknownGroupsNote = " (the user's groups are not known)"

// texts describes the missing conditions. Each description completes the sentence "the policy would apply …".
func (r *rule) texts(missing []miss) []string {
	var out []string
	for _, m := range missing {
		text := ""
		switch {
		case m.closed != nil:
			text = "if it were not " + m.closed.String()
		case m.principal:
			text = r.who.text()
		case m.action:
			text = "with " + r.methods()
		case m.endpoint != "":
			text = m.endpoint
		case m.ownAccount:
			text = "with an account that the route lists"
		case m.err != nil:
			text = fmt.Sprintf("error: %v in %s", m.err, clause(m.clause))
		case r.listsEmails(m.clause):
			text = "with e-mail address " + oneOf(r.emails.written)
		case r.short:
			text = shortText(m.clause)
		default:
			text = clause(m.clause)
		}

		if m.blind {
			text += unknownGroupsNote
		}
		if m.noAddress {
			text += unknownAddressNote
		}
		out = append(out, text)
	}
	return out
}

// ids returns the entities in the scope. A matching principal is one of them, or is a member of one.
func (w *who) ids() []types.EntityUID {
	ids := w.anyOf
	for _, id := range []types.EntityUID{w.eq, w.in} {
		if id.Type != "" {
			ids = append(ids[:len(ids):len(ids)], id)
		}
	}
	return ids
}

// isFor reports whether the scope can match the given principal type, by distinguishing services and their
// groups from users and their groups.
func (w *who) isFor(principal types.EntityType) bool {
	ids := w.ids()
	return len(ids) == 0 || slices.ContainsFunc(ids, func(id types.EntityUID) bool {
		services := id.Type == typeService || strings.HasPrefix(string(id.ID), identity.ServiceProvider+"/")
		return services == (principal == typeService)
	})
}

func (w *who) names() (names []string) {
	for _, id := range w.ids() {
		names = append(names, string(id.ID))
	}
	return names
}

// groups returns the groups that the scope lists, or nil if the scope also lists individual callers.
func (w *who) groups() []string {
	if slices.ContainsFunc(w.ids(), func(id types.EntityUID) bool { return id.Type != typeGroup }) {
		return nil
	}
	return w.names()
}

func (w *who) text() string {
	ids := w.ids()
	if len(ids) == 0 {
		return "as " + string(w.is)
	}
	names := w.names()
	switch ids[0].Type {
	case typeGroup:
		return "in group " + oneOf(names)
	case typeService:
		return "as service " + oneOf(names)
	}
	return "as " + oneOf(names)
}

func (r *rule) methods() string {
	var names []string
	for i, ok := range r.actions {
		if ok {
			names = append(names, actionNames[i])
		}
	}
	return "method " + oneOf(names)
}

// shortText returns a human-readable description of a clause in a short-form rule.
func shortText(c ast.ConditionType) string {
	n := clauseNeeds(c)
	switch n {
	case needTool:
		return "with tool " + oneOf(append(literals(c), patterns(c, "*")...))
	case needAccount:
		return "with account " + oneOf(append(literals(c), patterns(c, "*")...))
	case needHost:
		return "on server " + oneOf(serversIn(c))
	}

	values := literals(c)
	if len(values) == 0 {
		return clause(c)
	}

	switch {
	case n&needDomain != 0:
		return "with an e-mail address at " + oneOf(values)
	case n&needMethod != 0:
		return "with method " + oneOf(values)
	case n&(needPath|needUnder) != 0:
		return "at path " + oneOf(values)
	case n&needIP != 0:
		return "from address " + oneOf(values)
	case n&needActive != 0:
		return "during " + oneOf(values)
	case n&needNow != 0:
		return "before " + oneOf(values)
	case n&needACR != 0:
		return "with a sign-in of the class " + oneOf(values)
	case n&needDevices != 0:
		return "on a device of " + oneOf(values)
	case n&needMFAAge != 0:
		if d, err := time.ParseDuration(values[0]); err == nil {
			return "with a second factor in the last " + d.String()
		}
	}
	return clause(c)
}

// maxNames limits how many names one message lists.
const maxNames = 5

func oneOf(names []string) string {
	if more := len(names) - maxNames; more > 1 {
		names = append(names[:maxNames:maxNames], fmt.Sprintf("%d others", more))
	}
	return strings.Join(names, " or ")
}
