package policy

import (
	"cmp"
	"reflect"
	"slices"
	"sync"

	"github.com/cedar-policy/cedar-go"
	publicast "github.com/cedar-policy/cedar-go/ast"
	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"
)

// Policies are indexed by resource scope and action scope, and each request's candidates are then filtered by
// principal scope. This is sound because scopes cannot cause errors: a policy whose scope does not match can
// neither apply nor fail. The compiled policies have their scopes removed, so Cedar does not evaluate them
// again.

// actionNames lists the Cedar actions that requests can have, indexed by action number. It is read-only.
var actionNames = [...]string{"GET", "HEAD", "OPTIONS", "POST", "PUT", "PATCH", "DELETE", "other"}

const (
	actionOther = 7
	actionCount = 8
)

// actionNumber returns the action number of an HTTP method. Methods that are not in the schema map to
// "other", which is a write action.
func actionNumber(method string) int {
	switch method {
	case "GET":
		return 0
	case "HEAD":
		return 1
	case "OPTIONS":
		return 2
	case "POST":
		return 3
	case "PUT":
		return 4
	case "PATCH":
		return 5
	case "DELETE":
		return 6
	}
	return actionOther
}

// rule is one compiled policy. It is immutable, so several sets can share it.
type rule struct {
	id      cedar.PolicyID
	source  string // file:line
	forbid  bool
	needs   needs
	actions [actionCount]bool
	who     who
	tree    *ast.Policy   // as written
	cedar   *cedar.Policy // the compiled policy, without its scope and the who.anyOf clause
	second  *cedar.Policy // form for normalized paths (see respeller); nil if the path is not read
	// like is set if the rule uses like patterns or tags. Its form for normalized paths (second) must then
	// always be evaluated.
	like bool
	// allowed is the precomputed Decision.Reason of a permit that has no condition other than who and signedIn.
	// It is empty for other rules.
	allowed  string
	signedIn bool // the only condition is that the caller is not anonymous
	// blind replaces this rule for a user whose groups are unknown. If nil, the rule does not apply to that
	// user.
	blind *rule
	short bool   // whether this is a short-form rule
	text  string // name of the CedarPolicy, unless short is set
	// groupIDPs lists the identity providers whose groups the rule names. The blind variant is used only for
	// users of these providers.
	groupIDPs []string
	// byAddress returns the variants that replace this rule behind an untrusted proxy. It is nil unless the
	// rule tests the client's address.
	byAddress func() [addressModes]*rule

	emails   *emailList      // the short-form email list, or nil
	groups   []string        // groups that the rule names
	paths    map[string]bool // paths that the rule names; see respeller
	personal bool            // the rule depends on a user's identity beyond groups and the emails list

	operations needs // the needOperation attributes that the rule names

	tools, accounts, hosts nameTests

	breakdown func() *breakdown // computed on first use by a search
}

func newRule(id, source string, tree *ast.Policy, emails *emailList, actions map[string]types.Entity) *rule {
	second := &respeller{paths: map[string]bool{}}
	inner := *tree
	inner.Principal, inner.Action, inner.Resource = ast.ScopeTypeAll{}, ast.ScopeTypeAll{}, ast.ScopeTypeAll{}
	r := &rule{id: cedar.PolicyID(id), source: source, forbid: tree.Effect == ast.EffectForbid,
		who: whoOf(tree.Principal), tree: tree, emails: emails}

	if len(tree.Conditions) > 0 {
		if r.who.anyOf = principalList(tree.Conditions[0]); r.who.anyOf != nil {
			inner.Conditions = tree.Conditions[1:]
		}
	}

	if r.needs = needsOf(&inner); r.needs&needOperation != 0 {
		r.operations = operationsIn(inner.Conditions...)
		r.tools, r.accounts = nameTestsOf(r, needTool), nameTestsOf(r, needAccount)
	}
	if r.needs&needHost != 0 {
		r.hosts = nameTestsOf(r, needHost)
	}

	for i, name := range actionNames {
		r.actions[i] = actionMatches(tree.Action, actions[name])
	}
	r.signedIn = len(inner.Conditions) == 1 && requiresOnlySignIn(inner.Conditions[0])
	if !r.forbid && (len(inner.Conditions) == 0 || r.signedIn) {
		r.allowed = allowedBy + id
	}

	r.cedar = cedar.NewPolicyFromAST((*publicast.Policy)(&inner))
	second.rule(r, &inner)
	r.varyAddress(inner)
	r.blind = r.withoutGroups(inner, second)
	if len(second.paths) > 0 {
		r.paths = second.paths
	}

	groups := map[string]bool{}
	groupsIn(tree, groups)
	r.groups, r.groupIDPs = sortedKeys(groups), sortedKeys(nameGroups(groups))
	r.breakdown = sync.OnceValue(func() *breakdown { return newBreakdown(r) })
	r.personal = emails == nil && r.readsUser()
	return r
}

// withoutGroups returns the variant of the rule for users whose groups are unknown. It fails closed: a group
// test is treated as true in a forbid and as false in a permit. All other clauses are evaluated as usual.
func (r *rule) withoutGroups(inner ast.Policy, second *respeller) *rule {
	if !r.forbid {
		if slices.ContainsFunc(inner.Conditions, needsGroups) {
			return nil
		}
		return r // the user has no groups, so a group scope cannot match
	}

	out := *r
	isGroup := func(id types.EntityUID) bool { return id.Type == typeGroup }
	if isGroup(out.who.in) {
		out.who.in = types.EntityUID{}
	}
	if slices.ContainsFunc(out.who.anyOf, isGroup) {
		out.who.anyOf = nil
	}

	if slices.ContainsFunc(inner.Conditions, needsGroups) {
		inner.Conditions = slices.DeleteFunc(slices.Clone(inner.Conditions), needsGroups)
		out.cedar = cedar.NewPolicyFromAST((*publicast.Policy)(&inner))
		second.rule(&out, &inner)
	}
	out.varyAddress(inner)
	return &out
}

// requiresOnlySignIn reports whether c is the clause that `authenticated: true` compiles to.
func requiresOnlySignIn(c ast.ConditionType) bool {
	signedIn := ast.Principal().Is(typeUser).Or(ast.Principal().Is(typeService))
	return c.Condition == ast.ConditionWhen && reflect.DeepEqual(c.Body, signedIn.AsIsNode())
}

// needsGroups reports whether a clause names a group, and therefore cannot be evaluated for a user whose
// groups are unknown.
func needsGroups(c ast.ConditionType) bool {
	named := map[string]bool{}
	groupsIn(&ast.Policy{Conditions: []ast.ConditionType{c}}, named)
	return len(named) > 0
}

func actionMatches(scope ast.IsActionScopeNode, action types.Entity) bool {
	in := func(id types.EntityUID) bool { return id == action.UID || action.Parents.Contains(id) }
	switch s := scope.(type) {
	case ast.ScopeTypeEq:
		return s.Entity == action.UID
	case ast.ScopeTypeIn:
		return in(s.Entity)
	case ast.ScopeTypeInSet:
		return slices.ContainsFunc(s.Entities, in)
	}
	return true
}

// who is a principal scope. Fields with the zero value match any principal.
type who struct {
	is types.EntityType
	eq types.EntityUID
	in types.EntityUID
	// anyOf comes from a leading "when { principal in [literals] }" clause. Like a scope, that clause cannot
	// cause an evaluation error.
	anyOf []types.EntityUID
}

// principalList returns the entities in a "when { principal in [literals] }" clause, or nil for any other
// clause. The short form uses this clause to name several groups or users.
func principalList(c ast.ConditionType) []types.EntityUID {
	in, ok := c.Body.(ast.NodeTypeIn)
	if !ok || c.Condition != ast.ConditionWhen {
		return nil
	}
	left, isVariable := in.Left.(ast.NodeTypeVariable)
	right, isSet := in.Right.(ast.NodeTypeSet)
	if !isVariable || left.Name != "principal" || !isSet {
		return nil
	}

	var out []types.EntityUID
	for _, element := range right.Elements {
		value, ok := element.(ast.NodeValue)
		if !ok {
			return nil
		}
		id, ok := value.Value.(types.EntityUID)
		if !ok {
			return nil
		}
		out = append(out, id)
	}
	return out
}

func whoOf(scope ast.IsPrincipalScopeNode) who {
	switch s := scope.(type) {
	case ast.ScopeTypeEq:
		return who{eq: s.Entity}
	case ast.ScopeTypeIn:
		return who{in: s.Entity}
	case ast.ScopeTypeIs:
		return who{is: s.Type}
	case ast.ScopeTypeIsIn:
		return who{is: s.Type, in: s.Entity}
	}
	return who{}
}

// matches reports whether the scope matches a principal that is in the given groups. Groups are never nested.
func (w *who) matches(principal types.EntityUID, groups []types.EntityUID) bool {
	return (w.is == "" || w.is == principal.Type) &&
		(w.eq.Type == "" || w.eq == principal) &&
		(w.in.Type == "" || w.in == principal || slices.Contains(groups, w.in)) &&
		(w.anyOf == nil || slices.ContainsFunc(w.anyOf,
			func(id types.EntityUID) bool { return id == principal || slices.Contains(groups, id) }))
}

// bucket holds the policies of one resource scope, grouped by action and sorted by ID.
type bucket struct {
	rules  []*rule
	sealed bool // sorted and immutable, so several sets can share it
	lists  [actionCount][]*rule
	groups map[string]bool // groups that the rules name
	byWho  *whoIndex       // nil unless the bucket is sealed and has many rules
	// hasEmails is set if any rule has a list of email addresses.
	hasEmails bool
	// cedarReadsAccounts is set if any rule that is written in Cedar reads the account.
	cedarReadsAccounts bool
	// readsRealNames is set if any rule is also evaluated against the real name of a personal account.
	readsRealNames bool
	// userTests holds the tests on a user's subject and email address, from the rules whose personal field is
	// set.
	userTests userTests
	// refusesGroups is set if group membership can cause a denial.
	refusesGroups bool
	readsIP       bool // a rule tests the client's address
	// operations holds the needOperation attributes that the permits name.
	operations needs
}

// with adds r to b and returns b. If b is nil or sealed, it returns a new bucket instead.
func (b *bucket) with(r *rule) *bucket {
	out := b
	if b == nil || b.sealed {
		out = &bucket{groups: map[string]bool{}}
	}
	if b != nil && b.sealed {
		for _, existing := range b.rules {
			out.add(existing)
		}
	}
	out.add(r)
	return out
}

func (b *bucket) add(r *rule) {
	b.rules = append(b.rules, r)
	for i, ok := range r.actions {
		if ok {
			b.lists[i] = append(b.lists[i], r)
		}
	}
	for _, group := range r.groups {
		b.groups[group] = true
	}

	if !r.forbid {
		b.operations |= r.operations
	}
	b.cedarReadsAccounts = b.cedarReadsAccounts || !r.short && r.needs&needAccount != 0
	b.readsRealNames = b.readsRealNames || r.readsRealName()
	b.hasEmails = b.hasEmails || r.emails != nil
	if r.personal {
		b.userTests.add(r)
	}
	b.refusesGroups = b.refusesGroups || r.refusesGroups()
	b.readsIP = b.readsIP || r.needs&needIP != 0
}

func (b *bucket) seal() {
	if b.sealed {
		return
	}
	b.sealed = true
	for i := range b.lists {
		slices.SortFunc(b.lists[i], func(a, b *rule) int { return cmp.Compare(a.id, b.id) })
	}
	if len(b.rules) >= minIndexed {
		b.byWho = newWhoIndex(b.rules)
	}
}

// route holds the policies that apply to a route for each action: its own, its zones', and the global
// policies. The lists are shared between routes, so a global list is stored only once.
type route struct {
	entity types.Entity
	exact  bool // the application treats different spellings of a path as distinct
	lists  [actionCount][][]*rule
	groups []map[string]bool // groups that the policies name, per bucket
	own    *ownRules
	digest [32]byte // of the route's source
	// buckets holds the buckets that the policies come from. indexed is set if any of them has a whoIndex.
	buckets []*bucket
	indexed bool
	// refusesGroups is set if group membership can cause a denial.
	refusesGroups bool
	readsIP       bool // a rule tests the client's address
	operations    Operations
	endpoints     endpoints
	closings      map[cedar.PolicyID][]*Closing // nil for most routes
	// demands and requirements are computed on first use, because most routes never need them.
	demandsOnce  sync.Once
	demands      Demands
	requirements []Requirement
}

func (rt *route) addBucket(b *bucket) {
	if b == nil {
		return
	}
	for i := range b.lists {
		switch {
		case len(b.lists[i]) == 0:
		case rt.lists[i] == nil: // most routes have one bucket, so avoid allocating
			rt.lists[i] = b.lists[i : i+1 : i+1]
		default:
			rt.lists[i] = append(rt.lists[i], b.lists[i])
		}
	}
	rt.buckets, rt.indexed = append(rt.buckets, b), rt.indexed || b.byWho != nil
	rt.refusesGroups = rt.refusesGroups || b.refusesGroups
	rt.readsIP = rt.readsIP || b.readsIP
	if len(b.groups) > 0 {
		rt.groups = append(rt.groups, b.groups)
	}
}

// scopeEntity returns the entity that a resource scope names, or the zero value if the scope matches all
// routes. "is Route" matches all routes, and the validator accepts no other type.
func scopeEntity(scope ast.IsResourceScopeNode) types.EntityUID {
	switch s := scope.(type) {
	case ast.ScopeTypeEq:
		return s.Entity
	case ast.ScopeTypeIn:
		return s.Entity
	case ast.ScopeTypeIsIn:
		return s.Entity
	}
	return types.EntityUID{}
}

// groupsIn adds the groups that a policy names to out. No other group can affect the policy, because Cedar
// cannot construct an entity from a string.
func groupsIn(p *ast.Policy, out map[string]bool) {
	add := func(id types.EntityUID) {
		if id.Type == typeGroup {
			out[string(id.ID)] = true
		}
	}

	switch s := p.Principal.(type) {
	case ast.ScopeTypeEq:
		add(s.Entity)
	case ast.ScopeTypeIn:
		add(s.Entity)
	case ast.ScopeTypeIsIn:
		add(s.Entity)
	}

	for _, c := range p.Conditions {
		ast.Inspect(ast.NewNode(c.Body), func(n ast.IsNode) bool {
			if v, ok := n.(ast.NodeValue); ok {
				if id, ok := v.Value.(types.EntityUID); ok {
					add(id)
				}
			}
			return true
		})
	}
}
