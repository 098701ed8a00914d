package policy

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// Access describes the conditions under which a caller may use a route.
type Access struct {
	Allow  []Term // any one term grants access; empty if the caller has no access
	Deny   []Term // what the caller may not do, regardless of Allow
	Reason string // why access is denied, if Allow is empty
}

// Always reports whether the caller may use the entire route, at any time and from anywhere.
func (a *Access) Always() bool {
	return len(a.Deny) == 0 && slices.ContainsFunc(a.Allow, func(t Term) bool { return len(t.When) == 0 })
}

// Term is a human-readable description of a policy: who it applies to, and under which conditions.
type Term struct {
	Policy string // policy ID
	Forbid bool
	Who    string   // such as "in group okta/finance"
	When   []string // required conditions, such as "from address 10.0.0.0/8"; may be empty

	Groups []string // the caller must be in one of these groups
	Anyone bool     // the policy does not depend on the caller
}

// Terms describes the policies of a route, sorted by ID.
func (s *Set) Terms(route string) []Term {
	var out []Term
	if rt := s.routes[route]; rt != nil {
		for _, r := range rt.rules() {
			term := s.term(r, nil)
			if closings := rt.closings[r.id]; len(closings) > 0 && closings[0].Code != "" {
				term.Who += ", but " + closings[0].String()
			}
			out = append(out, term)
		}
	}
	return out
}

// Access returns the conditions under which the principal of r may use r's route. It calls [Set.Decide] for r
// and for variations at the boundaries of the policies, such as the first address of a network or the last
// minute of a schedule. reaches reports whether a request would be routed to this route at all.
func (s *Set) Access(r *Request, reaches func(*Request) bool) Access {
	return s.AccessBy(r, reaches, s.Decide)
}

// AccessBy is like [Set.Access], but uses a custom decide function that may consider more than the policies.
func (s *Set) AccessBy(r *Request, reaches func(*Request) bool, decide func(*Request) Decision) (out Access) {
	defer func() {
		if p := recover(); p != nil { // a bug in the policy engine; real requests are denied too
			out = Access{Reason: fmt.Sprintf("policy error: %v", p)}
		}
	}()
	rt, why := s.admit(r)
	if why != "" {
		return Access{Reason: "refused: " + why}
	}

	t := s.try(r, rt, needAll)
	found := accessSearch{slice: &Slice{set: s, request: *r, rules: rt.applicable(t)}, reaches: reaches,
		decide: decide, allows: map[string]bool{}}
	found.run(t)
	cases := sync.OnceValue(func() (trials []*trial) {
		for _, c := range found.cases {
			trials = append(trials, s.try(c, rt, needAll))
		}
		return trials
	})

	for _, rule := range found.slice.rules {
		switch {
		case rule.forbid:
			out.Deny = append(out.Deny, s.term(rule, t))
		case found.allows[string(rule.id)] || !found.complete && !allowsNothing(rule, cases()):
			out.Allow = append(out.Allow, s.term(rule, t))
		}
	}

	if len(out.Allow) > 0 {
		return out
	}
	out = Access{Reason: found.forbidden}
	if out.Reason == "" {
		out.Reason = defaultDeny
		if id, missing := s.Nearest(r); id != "" {
			out.Reason += "; " + id + " would allow it " + missing
		}
	}
	return out
}

// maxAccessSteps is the step budget of one accessSearch. It is small because a user may be waiting while
// every route is searched.
const maxAccessSteps = 100_000

// accessSearch finds the permits that allow a caller at least one request.
type accessSearch struct {
	slice   *Slice
	reaches func(*Request) bool
	decide  func(*Request) Decision

	allows    map[string]bool // by policy ID
	forbidden string          // the first denial reason other than the default deny
	cases     []*Request      // all requests that were tried
	complete  bool            // true if no other permit can allow anything
}

// run starts the search from the trial's request.
func (a *accessSearch) run(t *trial) {
	permits := 0
	for _, rule := range a.slice.rules {
		if !rule.forbid {
			permits++
		}
	}

	more := func(r *Request) bool {
		a.try(r)
		return len(a.allows) < permits && len(a.cases) < maxCases
	}
	if first := *t.request; permits == 0 || !more(&first) {
		return
	}

	// Keep the account fixed, because decide tries each account itself.
	q := question{base: *t.request, sides: []*Slice{a.slice}, goal: findEachRule, budget: maxAccessSteps}
	if a.slice.set.cachedSite(t.request.Route).Accounts != nil {
		q.fixed, q.ignored = needAccount, needAccount
	}
	a.slice.unsure = t.parts != nil || t.set.blindAt(t.route, &t.request.Principal) ||
		t.route.partlyClosedTo(t.request)
	a.complete = explore(q, more).notProven() == "" && len(a.cases) < maxCases
}

func (a *accessSearch) try(r *Request) {
	a.cases = append(a.cases, r)
	if !a.reaches(r) {
		return
	}

	d := a.decide(r)
	switch {
	case d.Allow:
		for _, id := range d.Policies {
			a.allows[id] = true
		}
	case len(d.Policies) > 0 || d.OtherRegion != "" || d.Refused:
		a.forbidden = cmp.Or(a.forbidden, d.Reason)
	}
}

// allowsNothing reports whether a permit that allowed none of the cases can never allow anything. That is so
// if its requests are forbidden by other rules or never reach the route, or if it has expired. Otherwise, the
// cases merely failed to match the permit, and it may still allow something.
func allowsNothing(permit *rule, cases []*trial) bool {
	parts := permit.breakdown()
	paths := parts.requiredKeys(&parts.logic, needPath|needUnder)

	expired := true
	for _, c := range cases {
		if !expired && paths != nil && !paths.fitPath(c.request.Path) {
			continue
		}

		missing := c.misses(permit)
		if len(missing) == 0 {
			return true
		}
		expired = expired && slices.ContainsFunc(missing, func(m miss) bool {
			return !m.principal && !m.action && clauseNeeds(m.clause) == needNow
		})
	}
	return expired
}

// canApply reports whether a policy can apply to the trial's principal under any circumstances.
func (t *trial) canApply(r *rule) bool {
	as := *t
	as.action = slices.Index(r.actions[:], true)
	return !slices.ContainsFunc(as.misses(r), func(m miss) bool {
		if m.closed != nil { // a closing for strangers may spare other requests
			return m.closed.isTotal()
		}
		return m.principal || m.blind || clauseNeeds(m.clause)&needContext&^t.lacks == 0
	})
}

func clauseNeeds(c ast.ConditionType) needs {
	return needsOf(&ast.Policy{Conditions: []ast.ConditionType{c}})
}

// term describes a policy. If t is not nil, the description is specific to t's principal.
func (s *Set) term(r *rule, t *trial) Term {
	out := Term{Policy: string(r.id), Forbid: r.forbid}
	groupsUnknown := t != nil && s.blindTo(r, &t.request.Principal)
	var who []string

	if ids := r.who.ids(); len(ids) > 0 || r.who.is != "" {
		as := r.who
		if t != nil && !groupsUnknown {
			groups := t.groups
			if r.forbid && t.parts != nil {
				groups = t.parts.groups
			}
			as.eq, as.in = types.EntityUID{}, types.EntityUID{}
			as.anyOf = slices.DeleteFunc(slices.Clone(ids), func(id types.EntityUID) bool {
				return id != t.principal && !slices.Contains(groups, id)
			})
		}
		who, out.Groups = append(who, as.text()), as.groups()
	}

	clauses := r.tree.Conditions
	if r.who.anyOf != nil {
		clauses = clauses[1:]
	}
	if slices.Contains(r.actions[:], false) {
		out.When = r.texts([]miss{{action: true}})
	}

	for _, c := range clauses {
		switch n := clauseNeeds(c); {
		case n == 0 && r.short: // the short-form key "authenticated: true"
			who = append(who, "everyone who is signed in")
		case t != nil && r.listsEmails(c) && len(r.emails.written) > 1: // omit the other listed addresses
			who = append(who, t.listed())
		case n&needContext == 0 && readsPrincipal(c):
			who = append(who, r.texts([]miss{{clause: c}})...)
		case n == needActive && r.short:
			out.When = append(out.When, "during "+s.scheduleTexts(c))
		case n&needContext != 0 || t == nil:
			out.When = append(out.When, r.texts([]miss{{clause: c}})...)
		}
	}

	if out.Who = strings.Join(who, " and "); out.Who == "" {
		out.Who, out.Anyone = "anyone", true
	}
	if groupsUnknown {
		out.Who += unknownGroupsNote
	}
	return out
}

// listed describes why a rule with several email addresses applies to the principal.
func (t *trial) listed() string {
	if cleanEmail(t.request.Principal.Email) == "" { // deny rules match users without a valid address
		return "without a verified email address"
	}
	return "with a listed email address"
}

func readsPrincipal(c ast.ConditionType) (reads bool) {
	ast.Inspect(ast.NewNode(c.Body), func(n ast.IsNode) bool {
		v, variable := n.(ast.NodeTypeVariable)
		reads = reads || variable && v.Name == "principal"
		return true
	})
	return reads
}

// scheduleTexts describes the schedules that a short-form clause refers to.
func (s *Set) scheduleTexts(c ast.ConditionType) string {
	var out []string
	for _, name := range literals(c) {
		for _, schedule := range s.schedules {
			if schedule.name == name {
				out = append(out, schedule.String())
			}
		}
	}
	return oneOf(out)
}

// SameAccess returns a key that is equal only for callers who have the same [Access] to a route.
func (s *Set) SameAccess(route string, who *identity.Identity) string {
	rt := s.routes[route]
	if rt == nil {
		return ""
	}
	if who.Provider() == identity.ServiceProvider { // there are few, and userTests does not track their names
		return who.Subject
	}

	// An access review calls this for each user and route, so the key is built in one buffer.
	key := append(make([]byte, 0, 128), who.Provider()...)
	add := func(separator, text string) { // names cannot contain these control characters
		key = append(append(key, separator...), text...)
	}
	if s.blindAt(rt, who) {
		add("\t?", who.GroupsAmong)
	}
	for _, groups := range [][]string{who.Groups, who.Temporary} {
		for _, group := range s.Matched(route, groups) {
			add("\t", group)
		}
	}
	for _, part := range s.index.parts(rt, who.Groups) {
		add("\v", part)
	}

	for _, b := range rt.buckets {
		add("\r", b.userTests.key(who))
	}
	add("\f", rt.emailsKey(who.Email))
	add("\f", rt.emailsKey(who.UnverifiedEmail))
	return string(key)
}

// readsUser reports whether a policy depends on anything about a user other than their groups.
func (r *rule) readsUser() bool {
	isUser := func(id types.EntityUID) bool { return id.Type == typeUser }
	return r.needs&needUser != 0 || slices.ContainsFunc(r.who.ids(), isUser) ||
		slices.ContainsFunc(r.tree.Conditions, func(c ast.ConditionType) (names bool) {
			ast.Inspect(ast.NewNode(c.Body), func(n ast.IsNode) bool {
				v, _ := n.(ast.NodeValue)
				id, entity := v.Value.(types.EntityUID)
				names = names || entity && isUser(id)
				return true
			})
			return names
		})
}
