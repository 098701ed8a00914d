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

// This file implements the walk, a search over all requests that one caller could make. It answers questions
// about all of a route's rules: `never` invariants, diffs, access reports and ineffective conditions.
//
// The walk assigns a request's properties, such as its path and method, one at a time from the samples in
// samples.go. It evaluates each condition as soon as its inputs are assigned. A rule is open while it may
// still match and change the decision. Partial requests that leave the same rules open get the same decisions
// from then on, so the walk continues with only one of them.
//
// A side is one configuration under test. A diff has two sides, before and after the change.
//
// The walk makes no decisions itself. Its caller passes each request to the real evaluator. See
// docs/decisions/0112.

// goal determines which requests a walk may skip.
type goal uint8

const (
	findAllowed  goal = iota // skip requests that every side certainly denies
	findDenied               // skip requests that some side certainly allows
	findEachRule             // skip requests that no permit matches; keep each set of matching rules
)

// question holds the parameters of a walk.
type question struct {
	// base provides the caller, and the first value to try for every other property.
	base Request
	// sides holds the caller's rules, either for one configuration or for before and after a change.
	sides []*Slice
	goal  goal
	// only, if not nil, restricts the walk to the requests that match this rule.
	only *rule

	fixed needs // attributes that keep their value from base
	// ignored holds the fixed attributes that the yield function varies on its own. The walk treats conditions
	// on them as inconclusive.
	ignored needs

	everyHost bool // try all hosts of the route, even if no rule reads the host
	opening   bool // also try requests without an account, on a route that has accounts
	anyCaller bool // the caller represents a whole class of similar callers
	comparing bool // only differences between the sides need to be proven
	budget    int  // in steps; the default is maxWalkSteps
}

// Step budget and step costs of a walk. One step is one evaluation of a condition. See docs/performance.md
// for search times.
const (
	maxWalkSteps = 4_000_000
	sampleSteps  = 5
	requestSteps = 50
)

const tooManyCombinations = "the rules have too many combinations to check them all"

// walk holds the state of the search for one question.
type walk struct {
	question
	sides      []*side
	properties []property
	yield      func(*Request) bool
	yielding   bool
	visited    map[string]bool
	steps      int

	// Buffers that update reuses.
	due   []dueCondition
	batch batch

	// obstacle is the reason why the most recently skipped request does not reach the route.
	obstacle string
	// unproven holds, for each side, the reason why it may allow a request that no yielded request represents.
	// An entry is empty if the walk was complete for that side.
	unproven []string
	// alone holds, for each of two sides, whether it may allow a yielded request that the other side denies.
	alone [2]bool
}

// branch is a partial request in a walk, with only its first properties assigned.
type branch struct {
	request Request
	sides   []sideState
	only    sideState

	// Two branches are interchangeable only if next and tag are also equal. next affects the samples of the
	// next property, and tag affects the decision.
	next, tag string
	unproven  string // why the sides' rules may not distinguish all requests in this branch
}

// explore walks the requests that q describes, and calls yield for each until yield returns false. A request
// is valid only during the call to yield.
func explore(q question, yield func(*Request) bool) (w *walk) {
	w = &walk{question: q, properties: properties(), yield: yield, visited: map[string]bool{},
		unproven: make([]string, len(q.sides))}
	if w.budget == 0 {
		w.budget = maxWalkSteps
	}

	defer func() { // recover from bugs in the policy engine; real requests are denied too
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

// descend tries the samples of each property, starting at depth. It reports whether the walk should continue.
func (w *walk) descend(b *branch, depth int) bool {
	if depth == len(w.properties) {
		w.steps += requestSteps
		w.noteUnproven(b)
		if len(b.sides) == 2 {
			for i, st := range b.sides {
				w.alone[i] = w.alone[i] || st.allows != no && b.sides[1-i].allows != yes
			}
		}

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

	// A condition that compares this property with a later property may distinguish any two samples.
	distinct := p.reads&^w.fixed&^readsCaller != 0 && b.readsLater(p.reads, w.later(depth))
	indexes := make([]*headIndex, len(b.sides))
	for i, st := range b.sides {
		if p.reads&w.fixed == 0 && !(p.reads == needAccount && w.sides[i].opens) {
			indexes[i] = newHeadIndex(w.sides[i], st.open, p.reads)
		}
	}

	// Skip duplicate samples. Many rules name the same values, and a duplicate leads only to a branch that was
	// already visited.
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
		if !w.advance(&next, depth, indexes) || !w.visit(&next, depth) {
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

// add records a request's sample, and reports whether it is new.
func (t triedSamples) add(r *Request) bool {
	before := len(t)
	t[sampleKey{r.Path, r.Method, r.SourceIP}] = true
	return len(t) > before
}

// later returns the attributes of the properties that are assigned after depth.
func (w *walk) later(depth int) (reads needs) {
	for _, p := range w.properties[depth+1:] {
		reads |= p.reads
	}
	return reads
}

// samples yields the request's current value of a property, followed by each side's samples.
func (w *walk) samples(b *branch, p property) iter.Seq[change] {
	return func(yield func(change) bool) {
		varies := w.varies(b, p.reads)
		if (p.reads != needAccount || !varies) && !yield(func(*Request) {}) || !varies {
			// If the account varies, the current value is not yielded first, because an empty account is a poor
			// example. search.accounts yields the empty account last.
			return
		}

		// Collect all samples first, because deeper levels overwrite the sides' requests.
		var all []change
		for _, sd := range w.sides {
			sd.setRequest(&b.request)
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

// advance evaluates the conditions whose inputs are complete now that the property at depth is assigned. It
// reports whether the branch can still lead to a request that meets the walk's goal.
func (w *walk) advance(b *branch, depth int, indexes []*headIndex) bool {
	reads, later := w.properties[depth].reads, w.later(depth)
	for _, sd := range w.sides {
		sd.setRequest(&b.request)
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
	return denied < len(w.sides)
}

// route closes each side whose route cannot receive the request, given its newly assigned property. It
// reports whether any side's route can still receive it.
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

// obstacleAt explains why a side's route cannot receive a request, given its newly assigned property. It
// returns "" if the route can receive it.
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

// visit marks a branch as visited, and reports whether no equivalent branch was visited before.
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

// noteUnproven updates w.unproven if a finished branch's request may not represent all requests that lead to
// that branch.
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

// coveredByOther reports whether the other side allows everything that side i allows in a branch, however the
// open rules evaluate. That is the case if it has the same permits and no additional forbids.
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

// notProven explains why the walk may have missed a request that some side allows. It returns "" if the walk
// was complete.
func (w *walk) notProven() string { return cmp.Or(w.unproven...) }

// reads reports whether a pending condition reads one of these attributes.
func (b *branch) reads(attributes needs) bool { return b.readsLater(attributes, attributes) }

// readsLater reports whether a single pending condition reads both an attribute in attributes and an
// attribute in later.
func (b *branch) readsLater(attributes, later needs) bool {
	for _, c := range b.pending() {
		if c.reads&attributes != 0 && c.reads&later != 0 {
			return true
		}
	}
	return false
}

// pending yields the conditions that have not been evaluated yet, with their rules.
func (b *branch) pending() iter.Seq2[*rule, *condition] {
	return func(yield func(*rule, *condition) bool) {
		for _, st := range append([]sideState{b.only}, b.sides...) { // b.only has the most promising samples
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

// clues collects the values that the pending conditions of all sides mention for a property.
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
		if reads != needAccount || sd.at.Accounts == nil { // skip listed accounts, which may number thousands
			terms = append(terms, c.terms...)
		}
		if c.policies[asRespelled] != nil && reads&needPath != 0 {
			respelled = append(respelled, sd.cluesFor(reads, c.terms).names("")...)
		}
	}

	c := sd.cluesFor(reads, terms)
	c.cedar, c.respelled, c.tests = cedar, respelled, tests
	if reads == needTime {
		for _, walkSide := range w.sides {
			for _, s := range walkSide.set.schedulesIn(c) {
				c.zones = append(c.zones, s.location)
			}
		}
	}
	return c
}
