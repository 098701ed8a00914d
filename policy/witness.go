package policy

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"
	"github.com/cedar-policy/cedar-go/x/exp/eval"
)

// maxSteps limits the number of comparisons spent on checking one rule.
const maxSteps = 1_000_000

// search looks for a witness of a formula: a request that satisfies the formula and that one of the routes
// can receive. It builds requests from samples, and evaluates them with Cedar.
//
// Finding no witness proves nothing, because the samples may be incomplete. A loose search therefore treats
// every term with incomplete samples as true, and ignores obstacles that are not Certain. If even a loose
// search finds no witness, none exists.
type search struct {
	set   *Set
	sites []*site // the route with the most recent witness comes first
	since time.Time
	steps int

	// State of the current attempt.
	at      *site
	loose   bool
	second  bool // evaluate terms with normalized paths; see respeller
	request Request

	// complete is true if the search must generate a sample value for every combination of true and false
	// terms. A walk over all of a caller's possible requests requires this; see explore.go.
	complete bool
	fixed    needs // attributes that are not varied; see question.fixed
	byRegion bool  // servers in different regions can get different decisions
	lists    *nameLists
	ownNames []string // the caller's personal account on the other side of a diff, if any
}

// exhausted reports whether the search has used up its step budget. From then on every search succeeds, so
// that no false mistakes are reported.
func (x *search) exhausted() bool { return x.steps > maxSteps }

// find returns a route that has a witness for all of the formulas together, or nil. known may be nil, or a
// route where all formulas but the first are already known to have a witness.
func (x *search) find(known *site, all ...*formula) *site {
	groups := independent(all)
	x.steps += len(all)
	for i, at := range x.sites {
		x.at = at
		fails := func(g group) bool { return (at != known || g.reads&all[0].reads != 0) && !x.satisfy(g.parts) }
		if !slices.ContainsFunc(groups, fails) {
			x.sites[0], x.sites[i] = at, x.sites[0]
			return at
		}
	}
	return nil
}

// impossible reports whether it can be proven that no request satisfies all of the formulas.
func (x *search) impossible(all ...*formula) bool {
	x.loose = true
	defer func() { x.loose = false }()
	return x.find(nil, all...) == nil
}

// group is a set of formulas that shares no request properties with the other formulas in a search.
type group struct {
	reads needs
	parts []*formula
}

// related lists the sets of properties that cannot vary independently of each other. It is read-only.
var related = [...]needs{readsCaller | needSignIn, needHTTP | needTool, needTime}

// independent splits a conjunction of formulas into groups that can be satisfied separately. The cost of the
// search is then the sum of the groups' costs rather than their product.
func independent(all []*formula) (groups []group) {
	for _, f := range all {
		parts := []*formula{f}
		if f.term == nil && !f.any {
			parts = f.parts
		}

		for _, part := range parts {
			g := group{reads: part.reads &^ readsRoute}
			for _, mask := range related {
				if g.reads&mask != 0 {
					g.reads |= mask
				}
			}

			groups = slices.DeleteFunc(groups, func(other group) bool {
				if other.reads&g.reads == 0 {
					return false
				}
				g = group{other.reads | g.reads, append(other.parts, g.parts...)}
				return true
			})
			groups = append(groups, group{g.reads, append(g.parts, part)})
		}
	}
	return groups
}

// satisfy reports whether some request to the current route satisfies all of parts. It solves the plain terms
// first, and then tries each alternative of the smallest disjunction.
func (x *search) satisfy(parts []*formula) bool {
	x.steps += 1 + len(parts)
	var terms []*term
	choice := -1
	for i, f := range parts {
		switch {
		case f.term == nil && (choice < 0 || len(f.parts) < len(parts[choice].parts)):
			choice = i
		case f.term != nil && x.loose:
			terms = append(terms, x.weaken(f.term)...)
		case f.term != nil:
			terms = append(terms, f.term)
		}
	}

	if x.exhausted() {
		return true
	}
	if !x.solve(terms) {
		return false
	}
	if choice < 0 {
		return true
	}

	f, rest := parts[choice], slices.Clone(parts)
	for n := range f.parts {
		i := (f.lastHeld + n) % len(f.parts)
		rest[choice] = f.parts[i]
		if !slices.ContainsFunc(independent(rest), func(g group) bool { return !x.satisfy(g.parts) }) {
			f.lastHeld = i
			return true
		}
	}
	return false
}

// weaken returns a term that is true whenever t is true, and for which the samples are complete: if any value
// satisfies the term, some sample does too. It returns nil if there is no such term.
func (x *search) weaken(t *term) []*term {
	like, isLike := t.written.(ast.NodeTypeLike)
	switch {
	case t.reads == readsNothing, t.reads == needAccount && x.at.Accounts != nil,
		t.reads == needHost && !x.at.hasWildcard():
		return []*term{t} // the samples cover every value
	case t.attribute == "" || t.reads&(readsRoute|needActive) != 0: // routes and tags may be added later
		return nil
	case !isLike:
		return []*term{t}
	case t.negated || t.reads&(needPath|needMethod|needTool) == 0:
		return nil
	}

	head, _, _ := strings.Cut(t.patterns[0], wildcard)
	if head == "" {
		return nil
	}
	like.Value = types.NewPattern(head, types.Wildcard{})
	return []*term{newTerm(like, false)}
}

// solve reports whether the current route can receive a request that satisfies all terms.
func (x *search) solve(terms []*term) bool {
	var reads needs
	for _, t := range terms {
		reads |= t.reads
	}

	vary := reads
	if reads&(needHTTP|needTool) != 0 { // routing depends on host, path and method together
		vary |= needHTTP
	}
	if reads&needSignIn != 0 {
		vary |= readsCaller
	}

	x.request = Request{Anonymous: true, Now: x.start(), SourceIP: netip.IPv4Unspecified(), Region: noRegion}
	x.second = false
	if !x.termsHold(terms, readsNothing, ^needs(0)) {
		return false
	}
	if x.assign(properties(), vary, terms) {
		return true
	}

	x.second = true
	return reads&(needPath|needUnder) != 0 && !x.at.exact && x.assign(properties(), vary, terms)
}

// start returns the earliest time that a request may have.
func (x *search) start() time.Time {
	return cmp.Or(x.since, time.Unix(0, 0)).Truncate(time.Millisecond)
}

// assign tries the samples of each property in open that is selected by vary, and reports whether it found a
// witness. It evaluates each term as soon as all of the term's inputs are assigned.
func (x *search) assign(open []property, vary needs, terms []*term) bool {
	for len(open) > 0 && open[0].reads&vary == 0 {
		open = open[1:]
	}
	if len(open) == 0 || x.exhausted() {
		return true
	}

	p, assigned := open[0], ^needs(0)
	for _, later := range open[1:] {
		assigned &^= later.reads
	}

	before := x.request
	for to := range p.samples(x, x.cluesFor(p.reads, terms)) {
		x.steps++
		to(&x.request)
		if x.exhausted() || x.termsHold(terms, p.reads, assigned) && x.assign(open[1:], vary, terms) {
			return true
		}
		x.request = before
	}
	return false
}

// termsHold evaluates the terms that read an attribute in last and only attributes in assigned. It reports
// whether all of them are true.
func (x *search) termsHold(terms []*term, last, assigned needs) bool {
	due := func(t *term) bool { return t.reads&last != 0 && t.reads&^assigned == 0 }
	var reads needs
	for _, t := range terms {
		if due(t) {
			reads |= t.reads
		}
	}
	if reads == 0 {
		return true
	}

	tmp := x.set.scratch.Get().(*scratch)
	defer tmp.release(&x.set.scratch)
	env := x.environment(reads, tmp)
	return !slices.ContainsFunc(terms, func(t *term) bool {
		if !due(t) {
			return false
		}
		x.steps++
		got, err := eval.Eval(x.formOf(t), env)
		return err != nil || got != types.Boolean(!t.negated) // an error means that the term's guard is false
	})
}

// environment returns the Cedar environment for the current request, as a decision would build it.
func (x *search) environment(reads needs, tmp *scratch) eval.Env {
	s, r := x.set, &x.request
	if x.second {
		all := readingsOf(cmp.Or(r.Path, "/"))
		tmp.readings = all[:]
	}
	tmp.groups = s.index.appendOf(tmp.groups, &r.Principal)
	tmp.entities = entities{set: s, request: r, needs: reads, principal: principalOf(r), route: &x.at.entity,
		groups: tmp.groups}
	return eval.Env{Entities: &tmp.entities, Principal: tmp.entities.principal, Resource: x.at.entity.UID,
		Action: s.actions[actionNames[actionNumber(r.Method)]].UID, Context: s.buildContext(r, reads, tmp)}
}

func (x *search) formOf(t *term) ast.IsNode {
	if !x.second || t.reads&(needPath|needUnder) == 0 {
		return t.written
	}
	if t.second == nil {
		t.second = (&respeller{paths: map[string]bool{}}).clause(t.written)
	}
	return t.second
}

// passes reports whether the search may use a request that has this obstacle.
func (x *search) passes(o Obstacle) bool { return o.Why == "" || x.loose && !o.Certain }
