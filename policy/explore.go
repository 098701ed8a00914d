package policy

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"iter"
	"net/http"
	"net/netip"
	"slices"
	"strconv"
)

// This file walks over the requests of one caller, for questions about all rules of a route: `never`, diff,
// the access report, and void conditions. It gives a request one property after the other, from the samples
// in samples.go, and evaluates each condition as soon as the request has what the condition reads. Requests
// that leave the same rules open get the same answers from then on, so it continues with only one of them.
//
// The walk decides nothing: its user gives each request to the real evaluator. See docs/decisions/0112.

// goal says which requests a walk may skip.
type goal uint8

const (
	findAllowed  goal = iota // those that every side certainly denies
	findDenied               // those that a side certainly allows
	findEachRule             // those that no permit matches; it tells apart all sets of matching rules
	findLimits               // none: it yields every combination of samples
)

// question describes a walk.
type question struct {
	// base has the caller, and the value that is tried first for each other property.
	base Request
	// sides are the rules for the caller: of one configuration, or before and after a change.
	sides []*Slice
	goal  goal
	// only restricts the walk to the requests that it matches. It may be nil.
	only *rule

	fixed   needs // these attributes keep the value of base
	ignored needs // the user of the walk varies these fixed attributes, so conditions on them decide nothing

	everyHost bool // try all hosts of the route, even if no rule reads the host
	opening   bool // also try requests without an account, on a route that has accounts
	anyCaller bool // the caller stands for all callers who are alike
	comparing bool // only what one side allows and the other side denies has to be proven
	budget    int  // in steps; zero: maxWalkSteps
}

// A step is one evaluation of a condition. docs/performance.md says how long a search takes.
const (
	maxWalkSteps = 4_000_000
	sampleSteps  = 5
	requestSteps = 50
)

const tooManyCombinations = "the rules have too many combinations to check them all"

// walk is the state of one question.
type walk struct {
	question
	sides      []*side
	properties []property
	yield      func(*Request) bool
	yielding   bool
	visited    map[string]bool
	steps      int

	// update reuses this memory.
	due   []dueCondition
	batch batch

	// obstacle is why the last request that was left out does not reach the route.
	obstacle string
	// unproven says for each side why it may allow a request unlike all that were yielded. It is empty if the
	// walk was complete.
	unproven []string
}

// branch is a request that has its first properties.
type branch struct {
	request Request
	sides   []sideState
	only    sideState

	// Requests are interchangeable only if they also agree in these two. next matters to the samples of the
	// next property, and tag to the decision.
	next, tag string
	unproven  string // why the rules of the sides may not tell all such requests apart
}

// explore yields requests until yield returns false. The request is valid only during the call.
func explore(q question, yield func(*Request) bool) (w *walk) {
	w = &walk{question: q, properties: properties(), yield: yield, visited: map[string]bool{},
		unproven: make([]string, len(q.sides))}
	if w.budget == 0 {
		w.budget = maxWalkSteps
	}

	defer func() { // a defect of the policy engine, which denies the requests themselves, too
		if p := recover(); p != nil {
			if w.yielding {
				panic(p)
			}
			w.giveUp(fmt.Sprintf("policy error: %v", p))
		}
	}()

	root := &branch{request: q.base}
	for _, sl := range q.sides {
		sd := w.newSide(sl)
		w.sides, root.sides = append(w.sides, sd), append(root.sides, w.begin(sd, sl.rules))
	}
	if q.only != nil {
		root.only = w.begin(w.sides[0], []*rule{q.only})
	}

	w.descend(root, 0)
	return w
}

// descend tries the samples of the properties from depth on. It reports whether to go on.
func (w *walk) descend(b *branch, depth int) bool {
	if depth == len(w.properties) {
		w.steps += requestSteps
		w.noteUnproven(b)
		request := b.request
		w.yielding = true
		more := w.yield(&request)
		w.yielding = false
		return more
	}

	p := w.properties[depth]
	if p.reads&(readsCaller|needHTTP|needOperation) == 0 && !b.reads(p.reads) {
		return w.descend(b, depth+1)
	}

	// A condition that compares this property with a later one may tell any two samples apart.
	distinct := p.reads&^w.fixed&^readsCaller != 0 && b.readsLater(p.reads, w.later(depth))
	indexes := make([]*headIndex, len(b.sides))
	for i, st := range b.sides {
		if w.goal != findLimits && p.reads&w.fixed == 0 && !(p.reads == needAccount && w.sides[i].opens) {
			indexes[i] = newHeadIndex(w.sides[i], st.open, p.reads)
		}
	}

	// Many rules name the same values, and a repeated sample only leads to a branch that was visited.
	skipRepeats := p.reads&(needPath|needMethod|needIP) != 0 && !distinct &&
		(w.goal == findAllowed || w.goal == findEachRule)
	tried := triedSamples{}

	var next branch
	n := 0
	for to := range w.samples(b, p) {
		w.steps += sampleSteps
		if w.steps > w.budget {
			w.giveUp(tooManyCombinations)
			return false
		}

		n++
		next = *b
		to(&next.request)
		if skipRepeats && !tried.add(&next.request) {
			continue
		}
		if distinct {
			next.tag += " " + strconv.Itoa(n)
		}
		if !w.advance(&next, depth, indexes) || w.goal != findLimits && !w.visit(&next, depth) {
			continue
		}
		if !w.descend(&next, depth+1) {
			return false
		}
	}
	return true
}

// triedSamples is a set of paths, methods or addresses.
type triedSamples map[sampleKey]bool

type sampleKey struct {
	path, method string
	ip           netip.Addr
}

// add reports whether the sample of a request is new.
func (t triedSamples) add(r *Request) bool {
	before := len(t)
	t[sampleKey{r.Path, r.Method, r.SourceIP}] = true
	return len(t) > before
}

// later returns the attributes of the properties after depth.
func (w *walk) later(depth int) (reads needs) {
	for _, p := range w.properties[depth+1:] {
		reads |= p.reads
	}
	return reads
}

// samples yields the request's own value of a property, and then the samples of each side.
func (w *walk) samples(b *branch, p property) iter.Seq[change] {
	return func(yield func(change) bool) {
		varies := w.varies(b, p.reads)
		if (p.reads != needAccount || !varies) && !yield(func(*Request) {}) || !varies {
			return // a request without an account comes last, because it makes a poor example
		}

		// The deeper levels overwrite the requests of the sides, so all samples are collected first.
		var all []change
		for _, sd := range w.sides {
			sd.see(&b.request)
			c := w.clues(b, sd, p.reads)
			all = slices.AppendSeq(all, p.samples(&sd.search, c))
			if p.reads&(needAMR|needACR) != 0 && c.cedar && len(sorted(c.texts)) > maxSubsets {
				w.giveUp(tooManyCombinations)
			}
		}
		slices.Values(all)(yield)
	}
}

// varies reports whether a property may differ from its value in the base request.
func (w *walk) varies(b *branch, reads needs) bool {
	switch {
	case reads == readsCaller || reads&^w.fixed == 0:
		return false
	case reads == needHost:
		isFleet := func(sd *side) bool { return sd.at.operations.Servers }
		return w.everyHost || b.reads(needHost) || slices.ContainsFunc(w.sides, isFleet)
	}
	return true
}

// advance evaluates the conditions that a new property completes. It reports whether the branch can still
// lead to a request that the question asks for.
func (w *walk) advance(b *branch, depth int, indexes []*headIndex) bool {
	reads, later := w.properties[depth].reads, w.later(depth)
	for _, sd := range w.sides {
		sd.see(&b.request)
	}

	if w.only != nil {
		b.only = w.update(w.sides[0], b.only, later, true)
		if len(b.only.open) == 0 {
			return false
		}
	}

	b.sides = slices.Clone(b.sides)
	if !w.route(b, reads) {
		return false
	}

	allowed, denied := 0, 0
	for i, sd := range w.sides {
		if b.sides[i].allows == maybe {
			if indexes[i] != nil {
				b.sides[i].open = indexes[i].matching(&sd.request)
			}
			b.sides[i] = w.conclude(sd, w.update(sd, b.sides[i], later, false))
		}
		switch b.sides[i].allows {
		case yes:
			allowed++
		case no:
			denied++
		case maybe:
		}
	}

	if w.goal == findDenied {
		return allowed == 0
	}
	return w.goal == findLimits || denied < len(w.sides)
}

// route closes the sides whose route does not get a request with its new property. It reports whether one
// of the routes does.
func (w *walk) route(b *branch, reads needs) bool {
	reached := false
	b.next = ""
	for i, sd := range w.sides {
		why := w.obstacleAt(sd, &b.request, reads)
		if why != "" {
			w.obstacle = "at route " + sd.request.Route + ", " + why
			b.sides[i] = sideState{allows: no, closed: true}
		}
		if b.sides[i].closed {
			continue
		}
		reached = true

		r := &sd.request
		switch reads {
		case needHost:
			b.next = r.Host
			b.tag += sd.regionOf(r.Host)
		case needPath | needUnder:
			b.next += sd.at.Method(http.MethodGet, r.Path).Why
			if other := sd.at.alsoDecides(r.Host, r.Path); other != "" {
				b.tag, b.unproven = b.tag+" "+other, fmt.Sprintf("Route/%s also applies to %.80q", other, r.Path)
			}
		case needMethod:
			b.next += strconv.FormatBool(sd.at.operations.Tools && r.Method == http.MethodPost)
		case needAccount:
			b.tag += strconv.FormatBool(r.Operation.Account == OwnAccount)
		}
	}
	return reached
}

// obstacleAt says why the route of a side does not get a request with a new property.
func (w *walk) obstacleAt(sd *side, r *Request, reads needs) string {
	at := sd.at
	switch reads {
	case needPath | needUnder:
		if why := at.Address(r.Host, r.Path).Why; why != "" || below(r.Path, at.Path) {
			return why
		}
		return "the route only receives paths under " + at.Path
	case needMethod:
		return at.Method(r.Method, r.Path).Why
	case needAccount:
		_, offered := slices.BinarySearch(at.Accounts, sd.request.Operation.Account)
		exempt := at.Accounts == nil || w.fixed&needAccount != 0 || w.opening && r.Operation.Account == ""
		if !offered && !exempt {
			return "the route has no such account"
		}
	}
	return ""
}

// visit reports whether a branch differs from all that were visited.
func (w *walk) visit(b *branch, depth int) bool {
	key := append([]byte{byte(depth)}, b.next+"\n"+b.tag+"\n"...)
	for _, st := range append(b.sides[:len(b.sides):len(b.sides)], b.only) {
		key = append(key, byte(st.allows))
		key = strconv.AppendBool(key, st.closed)
		key = binary.AppendUvarint(key, uint64(len(st.open)))
		w.steps += len(st.open) / 4
		for _, c := range st.open {
			key = binary.AppendUvarint(key, uint64(c.index))
			for _, o := range c.outcomes {
				key = append(key, byte(o))
			}
		}
	}

	if w.visited[string(key)] {
		return false
	}
	w.visited[string(key)] = true
	return true
}

// noteUnproven checks whether the request of a finished branch stands for all requests that lead there.
func (w *walk) noteUnproven(b *branch) {
	for i, st := range b.sides {
		if w.unproven[i] != "" || st.allows == no || w.comparing && w.coveredByOther(b, i) {
			continue
		}

		w.unproven[i] = b.unproven
		for _, other := range append(b.sides[:len(b.sides):len(b.sides)], b.only) {
			if at := slices.IndexFunc(other.open, func(c candidate) bool { return c.inexact != nil }); at >= 0 {
				w.unproven[i] = other.open[at].whyInexact()
			}
		}
	}
}

// coveredByOther reports whether the other side allows all that side i allows in a branch, whatever the open
// rules mean: it has the same permits, and no other forbids.
func (w *walk) coveredByOther(b *branch, i int) bool {
	if len(b.sides) == 1 {
		return false
	}
	own, other := b.sides[i], b.sides[1-i]
	if other.allows != maybe || !w.sides[0].at.entity.Equal(w.sides[1].at.entity) {
		return other.allows == yes
	}

	includes := func(list, of []candidate, forbid bool) bool {
		return !slices.ContainsFunc(of, func(c candidate) bool {
			return c.forbid == forbid && !slices.ContainsFunc(list, c.same)
		})
	}
	return includes(own.open, other.open, true) && (other.permitted || !own.permitted &&
		includes(other.open, own.open, false))
}

func (w *walk) giveUp(why string) {
	for i := range w.unproven {
		w.unproven[i] = why
	}
}

// notProven says why the walk may have missed a request that any side allows. It is empty if it cannot have.
func (w *walk) notProven() string { return cmp.Or(w.unproven...) }

// reads reports whether a pending condition reads one of these attributes.
func (b *branch) reads(attributes needs) bool { return b.readsLater(attributes, attributes) }

// readsLater reports whether a pending condition reads some of these attributes, and also some later ones.
func (b *branch) readsLater(attributes, later needs) bool {
	for _, c := range b.pending() {
		if c.reads&attributes != 0 && c.reads&later != 0 {
			return true
		}
	}
	return false
}

// pending yields the conditions that are not evaluated yet, with their rules.
func (b *branch) pending() iter.Seq2[*rule, *condition] {
	return func(yield func(*rule, *condition) bool) {
		for _, st := range append([]sideState{b.only}, b.sides...) { // the samples of only are the likeliest
			for _, c := range st.open {
				for i, o := range c.outcomes {
					if o == pending && !yield(c.rule, c.parts.conditions[i]) {
						return
					}
				}
			}
		}
	}
}

// clues collects what the pending conditions of all sides name for a property.
func (w *walk) clues(b *branch, sd *side, reads needs) clues {
	var terms []*term
	var respelled []string
	var tests []*nameTests
	var last *rule
	cedar := false

	for r, c := range b.pending() {
		if c.reads&reads == 0 {
			continue
		}
		cedar = cedar || !r.short
		if own := r.nameTests(reads); own != nil && r != last {
			tests, last = append(tests, own, sd.slice.userTests(own)), r
		}
		if reads != needAccount || sd.at.Accounts == nil { // which may be thousands
			terms = append(terms, c.terms...)
		}
		if c.policies[asRespelled] != nil && reads&needPath != 0 {
			respelled = append(respelled, sd.cluesFor(reads, c.terms).names("")...)
		}
	}

	c := sd.cluesFor(reads, terms)
	c.cedar, c.respelled, c.tests = cedar, respelled, tests
	if reads == needTime {
		for _, each := range w.sides {
			for _, s := range each.set.schedulesIn(c) {
				c.zones = append(c.zones, s.location)
			}
		}
	}
	return c
}
