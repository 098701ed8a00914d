package policy

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"
)

// notProven appears after an opening parenthesis in the text of every unproven Slip. The CLI of release 0.5
// matches this string for --strict.
const notProven = "not proven"

// Owner identifies the resource that contains a rule: either a route with its deny items, or a CedarPolicy.
// Exactly one name is set.
type Owner struct{ Route, Policy string }

// Slip is a likely mistake in a rule, such as a value in a deny or forbid that matches no request or looks
// malformed.
type Slip struct {
	Owner  Owner
	Text   string   // names the rule and the value, and gives the likely spelling
	Values []string // the affected values, in the format of [Set.Values]
	// Problem and Remedy are the two parts of Text, if the slip is about a permit.
	Problem, Remedy string

	Literal string // the literal, if the slip is about a single value
	// Certain is set if the values provably match no request to any of the rule's routes, and look like a
	// mistake. It is false for a value that only denies something that is unavailable anyway.
	Certain bool
	// Once is set if the value is often intentional, so the slip should be reported only when the rule is
	// written.
	Once bool
	// Evident is set if the form of the value shows that it is a mistake, although a request could have it.
	Evident bool

	Unproven bool // the search was inconclusive
	NoRoute  bool // the whole rule applies to no route
}

// Slips finds likely mistakes in the owners' denies and forbids. For each rule and each value in it, it
// searches for a matching request that one of the rule's routes can receive, and reports the rules and values
// that have none. It ignores requests before since, unless since is zero. In policies that [Set.Misfits]
// lists, it checks only attribute names.
func (s *Set) Slips(owners []Owner, since time.Time) (out []Slip) {
	if len(owners) == 0 {
		return nil
	}
	v := review{set: s, sites: map[string]*site{}, classes: map[scoped][]*site{}}
	for owner, rules := range s.forbids(owners) {
		for _, r := range rules {
			c := ruleCheck{search: search{set: s, since: since}, owner: owner, rule: r, seen: map[*term]bool{}}
			f := formulaOf(r)
			c.sites = v.sitesOf(r, f.reads)
			c.run(f)
			out = append(out, c.slips...)
		}
	}
	slices.SortStableFunc(out, func(a, b Slip) int {
		return cmp.Or(cmp.Compare(a.Owner.Policy, b.Owner.Policy), cmp.Compare(a.Owner.Route, b.Owner.Route))
	})
	return out
}

// Values returns the set of values in each owner's denies or forbids. s may be nil.
func (s *Set) Values(owners []Owner) map[Owner]map[string]bool {
	out := map[Owner]map[string]bool{}
	for owner, rules := range s.forbids(owners) {
		out[owner] = map[string]bool{}
		for _, r := range rules {
			for t := range formulaOf(r).terms() {
				out[owner][t.String()] = true
			}
		}
	}
	return out
}

// ForbidsIn returns the IDs of the forbids in a Cedar text.
func (s *Set) ForbidsIn(text string) (ids []string) {
	owner := Owner{Policy: text}
	for _, r := range s.forbids([]Owner{owner})[owner] {
		ids = append(ids, string(r.id))
	}
	return ids
}

// Excludes reports whether a Cedar text keeps out the callers or requests that have a value: in a forbid, or
// as an exception to a permit. s may be nil.
func (s *Set) Excludes(text, value string) bool {
	if s == nil {
		return false
	}

	for _, r := range s.byID {
		if r.text != text {
			continue
		}
		for t := range formulaOf(r).terms() {
			if t.negated != r.forbid && t.text() == value {
				return true
			}
		}
	}
	return false
}

// ReadClock returns the owners whose slips depend on the current time.
func (s *Set) ReadClock(owners []Owner) (out []Owner) {
	for owner, rules := range s.forbids(owners) {
		if slices.ContainsFunc(rules, func(r *rule) bool { return r.needs&needNow != 0 }) {
			out = append(out, owner)
		}
	}
	return out
}

// forbids returns the denies or forbids of each owner that has any.
func (s *Set) forbids(owners []Owner) map[Owner][]*rule {
	if s == nil {
		return nil
	}

	out, texts := map[Owner][]*rule{}, map[string]bool{}
	for _, o := range owners {
		if rt := s.routes[o.Route]; rt != nil {
			for i := range rt.own.deny {
				out[o] = append(out[o][:i], s.byID[fmt.Sprintf("%s!%d", o.Route, i)])
			}
		} else if o.Policy != "" {
			texts[o.Policy] = true
		}
	}

	if len(texts) == 0 {
		return out
	}
	for _, r := range s.byID {
		if r.forbid && texts[r.text] {
			out[Owner{Policy: r.text}] = append(out[Owner{Policy: r.text}], r)
		}
	}
	for name := range texts {
		slices.SortFunc(out[Owner{Policy: name}], func(a, b *rule) int { return cmp.Compare(a.id, b.id) })
	}
	return out
}

// review caches the sites and route classes that are shared by policies that cover many routes.
type review struct {
	set     *Set
	sites   map[string]*site
	classes map[scoped][]*site
}

type scoped struct {
	scope types.EntityUID
	reads needs
}

func (v *review) siteOf(name string) *site {
	if v.sites[name] == nil {
		v.sites[name] = v.set.siteOf(name)
	}
	return v.sites[name]
}

// sitesOf returns one representative of each class of routes that a rule applies to.
func (v *review) sitesOf(r *rule, reads needs) []*site {
	key := scoped{scopeEntity(r.tree.Resource), reads}
	if key.scope.Type == typeRoute {
		return []*site{v.siteOf(string(key.scope.ID))}
	}

	sites, known := v.classes[key]
	if known {
		return slices.Clone(sites)
	}

	seen := map[string]bool{}
	for _, name := range sortedKeys(v.set.routes) {
		if key.scope.Type != "" && !v.set.routes[name].entity.Parents.Contains(key.scope) {
			continue
		}
		if class := v.siteOf(name).class(reads); !seen[class] {
			seen[class], sites = true, append(sites, v.sites[name])
		}
	}

	v.classes[key] = sites
	return slices.Clone(sites)
}

// ruleCheck finds the likely mistakes (slips) in one rule.
type ruleCheck struct {
	search
	owner Owner
	rule  *rule
	seen  map[*term]bool  // terms that already have a slip
	texts map[string]bool // the values in the rule
	slips []Slip

	// allowed and denied cache tool names for unlikelyTool, keyed by foldTool. allowed comes from the permits
	// of the rule's routes, and denied from the rule itself.
	allowed, denied map[string][]string
}

func (c *ruleCheck) run(f *formula) {
	defer func() { // a stored rule must not crash the leader on every status request
		if p := recover(); p != nil {
			c.addWhole(Slip{Unproven: true, Text: fmt.Sprintf("it could not be checked (%s): %v", notProven, p)})
		}
	}()

	missing := c.rule.operations
	for _, at := range c.sites {
		missing &= at.operations.lacks()
	}

	c.texts = map[string]bool{}
	for t := range f.terms() {
		c.texts[t.text()] = true
		for _, has := range t.unknown { // this check does not depend on any route
			_, whole := t.written.(ast.NodeTypeHas)
			c.add(newTerm(has, t.negated),
				Slip{Text: "is never true: " + noAttribute(has), Certain: whole && !t.negated})
		}
	}

	switch {
	case missing != 0 || len(c.slips) > 0: // further checks would repeat the same problem
		return
	case len(c.sites) == 0:
		c.addWhole(Slip{NoRoute: true, Text: "it applies to no route"})
		return
	}

	c.branch(f, nil, nil)
	for t := range f.terms() {
		if t.guard || c.seen[t] {
			continue
		}
		if t.negated && c.find(nil, t.unnegated()) == nil && c.impossible(t.unnegated()) {
			c.add(t, Slip{Text: "is never true" + c.reason(t)})
		} else if why, once := c.unlikely(t); why != "" {
			c.add(t, Slip{Text: "is probably a mistake: " + why, Once: once, Evident: !once})
		}
	}

	if c.exhausted() {
		c.addWhole(Slip{Unproven: true, Text: "it has too many combinations to check all its values (" + notProven +
			"): split it into smaller rules"})
	}
}

// branch checks f, which is the whole rule or one of its alternatives, and then recurses into nested
// alternatives. siblings holds the formulas that must be true together with f. known is a route on which
// some request is already known to satisfy them.
func (c *ruleCheck) branch(f *formula, siblings []*formula, known *site) {
	if c.exhausted() {
		return
	}

	at := c.find(known, append([]*formula{f}, siblings...)...)
	parts := []*formula{f}
	if f.term == nil && !f.any {
		parts = f.parts
	}
	if at == nil {
		c.explain(f, slices.Concat(parts, siblings))
		return
	}

	for i, choice := range parts {
		if choice.term != nil {
			continue
		}
		others := slices.Concat(parts[:i], parts[i+1:], siblings)
		for _, alternative := range choice.parts {
			if alternative.hasValue() {
				c.prefer(alternative)
				c.branch(alternative, others, at)
			}
		}
	}
}

// prefer moves a route that has f's host, path or account to the front, so that the search tries it first.
func (c *ruleCheck) prefer(f *formula) {
	if f.term == nil || len(c.sites) == 1 || f.reads&(needHost|needPath|needUnder|needAccount|readsRoute) == 0 {
		return
	}
	text := f.term.text()
	i := slices.IndexFunc(c.sites, func(at *site) bool {
		return at.name() == text || at.Path != "/" && below(text, at.Path) || slices.Contains(at.Hosts, text) ||
			slices.Contains(at.Accounts, text)
	})
	if i > 0 {
		c.sites[0], c.sites[i] = c.sites[i], c.sites[0]
	}
}

// explain reports why no request satisfies a branch of the rule. It reports the values that match no request
// even on their own or, if there are none, the parts that contradict each other.
func (c *ruleCheck) explain(f *formula, parts []*formula) {
	before := len(c.slips)
	for t := range f.terms() {
		if t.guard || t.negated || c.find(nil, t.unnegated()) != nil {
			continue
		}
		if c.impossible(t.unnegated()) {
			c.add(t, Slip{Text: "matches no request" + c.reason(t), Certain: !c.redundant(t)})
		} else {
			c.add(t, Slip{Unproven: true,
				Text: "matches no request that could be found" + c.reason(t) + " (" + notProven + ")"})
		}
	}
	if len(c.slips) > before {
		return
	}

	proved := c.impossible(parts...)
	for i := 0; i < len(parts) && len(parts) > 1; {
		rest := slices.Concat(parts[:i], parts[i+1:])
		if proved && c.impossible(rest...) || !proved && c.find(nil, rest...) == nil {
			parts = rest
		} else {
			i++
		}
	}
	if c.exhausted() {
		return
	}

	// A rule that only lists exceptions, such as all existing accounts, guards against future changes, so it is
	// not a certain mistake.
	conflict := &formula{parts: parts}
	slip := Slip{Certain: proved && conflict.hasValue(), Unproven: !proved, Text: c.conflict(parts, proved)}
	if !proved {
		slip.Text += " (" + notProven + ")"
	}
	for t := range conflict.terms() {
		slip.Values = append(slip.Values, t.String())
	}
	c.addWhole(slip)
}

// add records a slip about a single value.
func (c *ruleCheck) add(t *term, s Slip) {
	c.seen[t] = true
	s.Values, s.Literal = []string{t.String()}, t.text()
	s.Text = c.describe(t.unnegated().term) + " " + s.Text
	c.addWhole(s)
}

func (c *ruleCheck) addWhole(s Slip) {
	rule := string(c.rule.id)
	if c.rule.short {
		rule = "deny[" + rule[strings.LastIndex(rule, "!")+1:] + "]"
	}
	s.Owner, s.Text = c.owner, rule+": "+s.Text
	c.slips = append(c.slips, s)
}
