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

// The index goes by resource and action scope, and each request's candidates by principal scope. It is sound
// because scopes cannot err: a policy whose scope does not match could neither apply nor fail. What has been
// decided so is not evaluated again: the compiled policies carry no scope.

// actionNames are the actions that requests have; a slice's place is the action's number. Never written.
var actionNames = [...]string{"GET", "HEAD", "OPTIONS", "POST", "PUT", "PATCH", "DELETE", "other"}

const (
	actionOther = 7
	actionCount = 8
)

// actionNumber maps a request to its action; a method that the schema does not name is "other", a write.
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

// rule is one compiled policy. It never changes, so several sets can have it.
type rule struct {
	id      cedar.PolicyID
	source  string // file:line
	forbid  bool
	needs   needs
	actions [actionCount]bool
	who     who
	tree    *ast.Policy   // as written
	cedar   *cedar.Policy // without its scope and who.anyOf
	second  *cedar.Policy // its second form, see respeller; nil if it does not read the path
	like    bool          // the second form compares with patterns or tags
	// The reason of a permit that has no condition beyond who and signedIn; empty for other rules.
	allowed  string
	signedIn bool // its only condition is that the caller is not anonymous
	// Decides instead for a user whose groups are not known; nil: it does not apply to them.
	blind *rule
	short bool     // it is of the short form
	text  string   // otherwise, the name of its CedarPolicy
	asks  []string // identity providers whose groups it names: blind is for their users alone

	emails   *emailList      // of the short form; nil if it has none
	groups   []string        // that it names
	paths    map[string]bool // the same, see respeller
	personal bool            // it looks at more of a user than their groups, and whether emails lists them

	operations needs // those of needOperation that it names

	tools, accounts, hosts nameTests

	breakdown func() *breakdown // it is made when a search first needs it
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
	r.blind = r.withoutGroups(inner, second)
	if len(second.paths) > 0 {
		r.paths = second.paths
	}
	groups := map[string]bool{}
	groupsIn(tree, groups)
	r.groups, r.asks = sortedKeys(groups), sortedKeys(nameGroups(groups))
	r.breakdown = sync.OnceValue(func() *breakdown { return newBreakdown(r) })
	r.personal = emails == nil && r.readsUser()
	return r
}

// withoutGroups returns the rule for users whose groups are not known: what asks for a group counts as
// fulfilled in a forbid, and as not fulfilled in a permit, so that either refuses. All other clauses decide
// as usual.
func (r *rule) withoutGroups(inner ast.Policy, second *respeller) *rule {
	if !r.forbid {
		if slices.ContainsFunc(inner.Conditions, needsGroups) {
			return nil
		}
		return r // its scope matches no group, for the user has none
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
	return &out
}

// requiresOnlySignIn reports whether a clause is the one that `authenticated: true` stands for.
func requiresOnlySignIn(c ast.ConditionType) bool {
	signedIn := ast.Principal().Is(typeUser).Or(ast.Principal().Is(typeService))
	return c.Condition == ast.ConditionWhen && reflect.DeepEqual(c.Body, signedIn.AsIsNode())
}

// needsGroups reports whether a clause asks for a group, and so says nothing about a user whose groups are
// not known.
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

// who is a principal scope: zero fields do not restrict.
type who struct {
	is    types.EntityType
	eq    types.EntityUID
	in    types.EntityUID
	anyOf []types.EntityUID // from a first clause "when { principal in [literals] }", which cannot err either
}

// principalList returns the literals of such a clause: the short form's way to name several groups or users.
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

// matches reports whether the scope holds for a principal in these groups; groups lie in no others.
func (w *who) matches(principal types.EntityUID, groups []types.EntityUID) bool {
	return (w.is == "" || w.is == principal.Type) &&
		(w.eq.Type == "" || w.eq == principal) &&
		(w.in.Type == "" || w.in == principal || slices.Contains(groups, w.in)) &&
		(w.anyOf == nil || slices.ContainsFunc(w.anyOf,
			func(id types.EntityUID) bool { return id == principal || slices.Contains(groups, id) }))
}

// bucket holds the policies of one resource scope, by action, each list by id.
type bucket struct {
	rules  []*rule
	sealed bool // it is sorted and never changes again, so several sets can have it
	lists  [actionCount][]*rule
	groups map[string]bool // that they name
	byWho  *whoIndex       // nil unless it is sealed, and has many rules
	// One of them has a list of e-mail addresses.
	hasEmails bool
	// One of them is not of the short form, and reads the account.
	cedarReadsAccounts bool
	// One of them is held against the name of a personal account.
	readsRealNames bool
	// What the personal ones test.
	userTests userTests
	// Being in a group can be the reason for a refusal.
	refusesGroups bool
	// What its permits name.
	operations needs
}

// with returns a bucket that also has r: a new one if b is nil or sealed, otherwise b.
func (b *bucket) with(r *rule) *bucket {
	out := b
	if b == nil || b.sealed {
		out = &bucket{groups: map[string]bool{}}
	}
	if b != nil && b.sealed {
		for _, had := range b.rules {
			out.add(had)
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

// route is a route with what its scope chain selects for each action: its own policies, its zones', and
// everyone's. The lists are shared: one that holds for all routes is held once.
type route struct {
	entity types.Entity
	exact  bool // its application takes no two spellings of a path for the same
	lists  [actionCount][][]*rule
	groups []map[string]bool // that these policies name
	own    *ownRules
	// Where these policies are from, and whether one of these buckets has an index.
	buckets []*bucket
	indexed bool
	// Being in a group can be the reason for a refusal.
	refusesGroups bool
	operations    Operations
	endpoints     endpoints
	// Most routes are never asked for them, so they are found out then.
	demandsOnce  sync.Once
	demands      Demands
	requirements []Requirement
}

func (rt *route) take(b *bucket) {
	if b == nil {
		return
	}
	for i := range b.lists {
		switch {
		case len(b.lists[i]) == 0:
		case rt.lists[i] == nil: // most routes have one bucket, and need no memory for it
			rt.lists[i] = b.lists[i : i+1 : i+1]
		default:
			rt.lists[i] = append(rt.lists[i], b.lists[i])
		}
	}
	rt.buckets, rt.indexed = append(rt.buckets, b), rt.indexed || b.byWho != nil
	rt.refusesGroups = rt.refusesGroups || b.refusesGroups
	if len(b.groups) > 0 {
		rt.groups = append(rt.groups, b.groups)
	}
}

// scopeEntity is the entity that a resource scope names; the zero one if it holds for all routes ("is Route"
// does: the validator lets no other type pass).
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

// groupsIn adds the groups that a policy names. No others can matter: Cedar makes no entity from a string.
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
