package policy

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/cedar-policy/cedar-go"
	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"
	"github.com/cedar-policy/cedar-go/x/exp/schema/resolved"
	"github.com/cedar-policy/cedar-go/x/exp/schema/validate"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/names"
)

// Set is one immutable, compiled generation of policies. Its methods are safe for concurrent use.
type Set struct {
	digest    [32]byte
	routes    map[string]*route
	zones     map[string]types.Entity
	actions   map[string]types.Entity
	regions   map[string]bool // nil if regions are not checked
	groups    map[string]bool // groups that policies name
	paths     map[string]bool // paths that policies name; see respeller
	named     map[string]namedGroups
	index     groupIndex
	schedules []*schedule
	services  map[string]identity.Identity // by name
	byID      map[string]*rule
	reach     func(route string) Reach
	scratch   sync.Pool // holds *scratch values
	sites     sync.Map  // route name to *site; see cachedSite
	listed    sync.Map  // *rule → Policy; a global rule is listed for every route

	deviceAuthorities []string // sorted

	// These fields are for [Set.WithRoutes].
	common   Source                      // the source, without its routes
	texts    []*rule                     // the rules of the Cedar texts, in the order of the source
	wide     map[types.EntityUID]*bucket // the buckets of the zones, and the global bucket
	mentions map[mention]int             // the number of rules that have each mention
	compiled []string                    // the routes that were compiled for this set; the others are shared
}

// Digest returns the content hash of the source. It does not depend on the order of the resources or on the
// files that they came from.
func (s *Set) Digest() [32]byte { return s.digest }

// Compile parses, validates and indexes a source. It reports all problems together, each with its location,
// in an error of kind Invalid. It runs when policies are written and again when a node receives them, so an
// invalid policy is never evaluated.
func Compile(src Source) (set *Set, err error) { return compileAfter(nil, src) }

// compileAfter compiles src, reusing the unchanged rules of an earlier set, which may be nil.
func compileAfter(earlier *Set, src Source) (set *Set, err error) {
	defer recoverCompilation(&err)

	c := newCompiler(src)
	if err := c.prepare(); err != nil {
		return nil, err
	}

	if earlier != nil && !c.keepsNames(earlier) {
		earlier = nil
	}
	if earlier != nil {
		c.set.byID = make(map[string]*rule, len(earlier.byID))
	}

	for i := range src.Routes {
		c.route(&src.Routes[i], earlier)
	}
	for _, z := range src.Zones {
		scope := ast.ScopeTypeIn{Entity: uid(typeZone, z.Name)}
		c.items("zone "+z.Name, "zone:"+z.Name, z.File, z.Line, scope, z.Allow, z.Deny)
	}
	for _, p := range src.Policies {
		c.text(p)
	}
	return c.finish()
}

// recoverCompilation is the last resort for engine bugs. checkCaps prevents stack overflows.
func recoverCompilation(err *error) {
	if p := recover(); p != nil {
		*err = fault.New(fault.Invalid, "compile policies: %v", p)
	}
}

func newCompiler(src Source) *compiler {
	common := src
	common.Routes, common.Reach = nil, nil

	return &compiler{
		src: src,
		set: &Set{
			routes: make(map[string]*route, len(src.Routes)), byID: map[string]*rule{},
			zones: map[string]types.Entity{}, groups: map[string]bool{}, paths: map[string]bool{},
			services: map[string]identity.Identity{}, reach: src.Reach,
			scratch:           sync.Pool{New: func() any { return newScratch() }},
			deviceAuthorities: sorted(src.DeviceAuthorities),
			common:            common, wide: map[types.EntityUID]*bucket{}, mentions: map[mention]int{},
		},
		schedules: map[string]*schedule{},
		places:    map[string]string{},
		scopes:    make(map[types.EntityUID]*bucket, len(src.Routes)),
		shapes:    map[string]bool{},
	}
}

// prepare creates the entities and the engine, which are needed to compile rules.
func (c *compiler) prepare() error {
	c.names()
	if slices.ContainsFunc(c.problems, isMistake) {
		return c.err() // further errors would only repeat these problems
	}
	return c.engine()
}

// finish returns the set after all rules are compiled, or the problems.
func (c *compiler) finish() (_ *Set, err error) {
	if len(c.problems) > 0 {
		return nil, c.err()
	}

	c.index()
	c.collectNames()
	if c.set.digest, err = c.digest(); err != nil {
		return nil, err
	}
	return c.set, nil
}

// compiler holds the temporary state for building a Set.
type compiler struct {
	src       Source
	set       *Set
	schedules map[string]*schedule
	validator *validate.Validator
	linter    linter
	places    map[string]string           // where each ID was defined, even if its policy was rejected
	scopes    map[types.EntityUID]*bucket // the zero key holds the rules for all routes
	shapes    map[string]bool             // item shapes that the validator has accepted
	problems  []error
}

// maxProblems limits how many problems one error lists.
const maxProblems = 100

func (c *compiler) err() error {
	if more := len(c.problems) - maxProblems; more > 0 {
		c.problems = append(c.problems[:maxProblems], fault.New(fault.Invalid, "and %d more", more))
	}
	return fault.Wrap(fault.Invalid, errors.Join(c.problems...))
}

func (c *compiler) bad(place, format string, args ...any) {
	c.problems = append(c.problems, diag.At(place, problem(format, args...)))
}

// attribute attaches an object reference to each problem in c.problems[from:].
func (c *compiler) attribute(from int, object string) {
	for i := from; i < len(c.problems); i++ {
		c.problems[i] = fault.About(c.problems[i], object)
	}
}

// problem formats an error of kind Invalid. If it wraps a NotFound error, it keeps that kind instead.
func problem(format string, args ...any) error {
	err := fmt.Errorf(format, args...)
	if fault.Is(err, fault.NotFound) {
		return err
	}
	return fault.Wrap(fault.Invalid, err)
}

// isMistake reports whether err is a flaw in the policy itself, rather than a missing reference (see noSuch).
func isMistake(err error) bool { return !fault.Is(err, fault.NotFound) }

// noSuch returns the error for a name that a policy refers to but the source does not define. Its kind is
// NotFound, to distinguish it from flaws in the policy itself.
func noSuch(what, name string, known []string) error {
	return diag.Missing(diag.Resource(what).Ref(name),
		fault.New(fault.NotFound, "there is no %s %.60q%s", what, name, names.Suggest(name, known)))
}

// engine sets up the schema, the validator, the linter and the action entities.
func (c *compiler) engine() error {
	sch, err := resolveSchema(sorted(c.src.Regions))
	if err != nil {
		return err
	}
	c.validator = validate.New(sch)
	c.set.actions = actionEntities(sch)

	c.linter = linter{
		names: map[types.EntityType][]string{
			typeRoute: sortedKeys(c.set.routes), typeZone: sortedKeys(c.set.zones), typeAnonymous: {"anyone"},
			typeService: sortedKeys(c.set.services),
		},
		groups: c.serviceGroups(),
		times:  sortedKeys(c.schedules),
		words:  sorted(schemaWord.FindAllString(schemaText, -1)),
	}
	if len(c.src.Regions) > 0 {
		c.linter.names[typeRegion] = sorted(c.src.Regions)
	}
	return nil
}

// actionEntities returns the action entities with all ancestors flattened into Parents, so that "in" needs
// only one lookup.
func actionEntities(sch *resolved.Schema) map[string]types.Entity {
	out := map[string]types.Entity{}
	for id := range sch.Actions {
		var parents []types.EntityUID
		todo := []types.EntityUID{id}
		for len(todo) > 0 {
			for p := range sch.Actions[todo[0]].Entity.Parents.All() {
				parents = append(parents, p)
				todo = append(todo, p)
			}
			todo = todo[1:]
		}
		out[string(id.ID)] = types.Entity{UID: id, Parents: types.NewEntityUIDSet(parents...)}
	}
	return out
}

// route compiles a route's items, or reuses their rules from the earlier set if they are unchanged.
func (c *compiler) route(r *Route, earlier *Set) {
	scope, own := uid(typeRoute, r.Name), earlier.rulesOf(r)
	if own == nil {
		defer c.attribute(len(c.problems), diag.Route.Ref(r.Name))
		c.items("route "+r.Name, r.Name, r.File, r.Line, ast.ScopeTypeEq{Entity: scope}, r.Allow, r.Deny,
			r.FleetHosts...)
		own = &ownRules{file: r.File, line: r.Line, allow: r.Allow, deny: r.Deny, fleetHosts: r.FleetHosts,
			bucket: c.scopes[scope]}
		if own.bucket != nil {
			own.bucket.seal()
		}
	} else if own.bucket != nil {
		c.scopes[scope] = own.bucket
		for _, kept := range own.bucket.rules {
			c.set.register(kept)
		}
	}
	c.set.routes[r.Name].own = own
}

// items compiles short-form rules. The IDs are NAME#0, NAME#1, … for allow items and NAME!0, NAME!1, … for
// deny items.
func (c *compiler) items(
	what, id, file string, line int, scope ast.IsResourceScopeNode, allow, deny []Item, fleetHosts ...string,
) {
	for _, part := range []struct {
		key, mark string
		items     []Item
	}{{"allow", "#", allow}, {"deny", "!", deny}} {
		for i, it := range part.items {
			at := cmp.Or(it.Line, line)
			place := location(file, at, 0)
			itemID := fmt.Sprintf("%s%s%d", id, part.mark, i)
			p, emails, err := compileItem(it, part.key == "deny", itemID, place, scope, c.schedules, fleetHosts)
			if err == nil {
				err = c.check(itemID, place, p, shape(p))
			}
			if err != nil {
				rule := fmt.Sprintf("%s[%d]", part.key, i)
				for _, e := range fault.List(err) {
					c.bad(locate(what, file, at, 0), "%w", diag.InField(rule, e))
				}
				continue
			}

			if emails != nil {
				p = withEmails(p, ast.Value(emails.set))
			}
			r := newRule(itemID, place, p, emails, c.set.actions)
			r.short = true
			c.addRule(r)
		}
	}
}

// text compiles the policies in one Cedar text.
func (c *compiler) text(in CedarPolicy) {
	defer c.attribute(len(c.problems), diag.Policy.Ref(in.Name))

	what := locate("policy "+in.Name, in.File, in.Line, 0)
	if err := checkCaps(in.Cedar); err != nil {
		c.bad(what, "%v", err)
		return
	}
	list, err := cedar.NewPolicyListFromBytes(in.File, []byte(in.Cedar))
	if err != nil {
		c.bad(what, "%s", escape.Line(err.Error())) // the parser repeats the token without quoting it
		return
	}
	if len(list) == 0 {
		c.bad(what, "no policies found")
	}

	for i, p := range list {
		tree := (*ast.Policy)(p.AST())
		pos := p.Position()
		line := max(in.Line, 1) + pos.Line - 1
		place := location(in.File, line, pos.Column)
		label := locate("policy "+in.Name, in.File, line, pos.Column)

		id := string(p.Annotations()["id"])
		if err := checkName(id); err != nil {
			c.bad(label, `policy %d of the text needs an id, as in @id("no-contractors-at-night"): %v`, i+1, err)
			continue
		}

		problems := fault.List(c.check(id, place, tree, ""))
		for _, e := range problems {
			c.bad(label, "%w", e)
		}
		if len(problems) == 0 {
			r := newRule(id, place, tree, nil, c.set.actions)
			r.text = in.Name
			if r.needs&needDevices != 0 {
				c.checkAuthorities(label, r)
			}
			c.addRule(r)
			c.set.texts = append(c.set.texts, r)
		}
	}
}

// check lints and validates one policy. It skips validation if a policy with the same shape was already
// accepted. shape is empty for Cedar text, which is always validated.
func (c *compiler) check(id, place string, tree *ast.Policy, shape string) error {
	if kept := c.set.byID[id]; kept != nil {
		c.places[id] = kept.source
	}
	if first, taken := c.places[id]; taken {
		return problem("id %q is already in use: %s", id, first)
	}
	c.places[id] = place

	problems := fault.List(c.linter.policy(tree))
	// Validate only if linting passed, because the linter limits the size of the validator's input.
	if !slices.ContainsFunc(problems, isMistake) && !c.shapes[shape] {
		problems = append(problems, c.linter.explain(fault.List(c.validate(tree)))...)
	}
	for i, e := range problems {
		problems[i] = fmt.Errorf("%s: %w", id, e)
	}

	if shape != "" && len(problems) == 0 {
		c.shapes[shape] = true
	}
	return errors.Join(problems...)
}

// addRule registers a rule and adds it to the bucket for its resource scope.
func (c *compiler) addRule(r *rule) {
	c.set.register(r)
	scope := scopeEntity(r.tree.Resource)
	c.scopes[scope] = c.scopes[scope].with(r)
}

// validate runs the Cedar validator. It turns a panic into an error, so that a validator bug rejects the
// policy instead of crashing the process.
func (c *compiler) validate(p *ast.Policy) (err error) {
	defer func() {
		if r := recover(); r != nil {
			err = fmt.Errorf("cannot be validated: %v", r)
		}
	}()
	return c.validator.Policy("", p)
}

// index gives each compiled route its own bucket, the buckets of its zones, and the global bucket.
func (c *compiler) index() {
	for scope, b := range c.scopes {
		b.seal()
		if scope.Type != typeRoute {
			c.set.wide[scope] = b
		}
	}

	type part struct {
		of    *bucket
		lacks needs
	}
	parts := map[part]*bucket{} // shared by routes with the same protocol
	take := func(r *route, scope types.EntityUID) {
		b := c.scopes[scope]
		// Drop the permits that read a tool or account that this route does not support. See Operations.
		if p := (part{b, r.operations.lacks()}); b != nil && b.operations&p.lacks != 0 {
			if parts[p] == nil {
				parts[p] = b.without(p.lacks)
			}
			b = parts[p]
		}
		r.addBucket(b)
	}

	for _, name := range c.set.compiled {
		r := c.set.routes[name]
		take(r, r.entity.UID)
		for zone := range r.entity.Parents.All() {
			take(r, zone)
		}
		take(r, types.EntityUID{})
	}
}

// locate names a resource and its position for an error message. Resources from Terraform or an Ingress have
// no file.
func locate(resource, file string, line, column int) string {
	switch {
	case file != "":
		return location(file, line, column) + ": " + resource
	case column > 0:
		return fmt.Sprintf("%s, line %d", resource, line)
	}
	return resource
}

// location formats a position as file:line:column, omitting the unknown parts.
func location(file string, line, column int) string {
	file = cmp.Or(file, "(no file)")
	switch {
	case line <= 0:
		return file
	case column <= 0:
		return fmt.Sprintf("%s:%d", file, line)
	}
	return fmt.Sprintf("%s:%d:%d", file, line, column)
}

func sortedKeys[V any](m map[string]V) []string { return slices.Sorted(maps.Keys(m)) }
