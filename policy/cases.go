package policy

import (
	"iter"
	"net/http"
	"slices"
)

// Slice is the policies of a route that can apply to one principal. It is for those who search for requests
// with different answers, at a cost that does not grow with the policies for others.
type Slice struct {
	set     *Set
	request Request
	rules   []*rule
	has     Operations
	// unsure is set if a decision also evaluates the rules for a variation of the principal, so that a rule
	// may not count although its conditions hold.
	unsure bool
}

// Slice returns the policies that can apply to the principal of a request at its route.
func (s *Set) Slice(r *Request) *Slice {
	sl := &Slice{set: s, request: *r}
	rt, why := s.admit(r)
	if why != "" {
		sl.set = nil
		return sl
	}

	t := s.tryCaller(r, rt)
	sl.rules, sl.has = rt.applicable(t), rt.operations
	sl.unsure = t.parts != nil || s.blindAt(rt, &r.Principal) || r.Principal.UnverifiedEmail != ""
	if r.Principal.UnverifiedEmail != "" { // a forbid holds for this address, too
		sl.rules = uniqueRules(append(sl.rules, rt.applicable(s.tryCaller(asVerified(r), rt))...))
	}
	return sl
}

// Compare searches for requests that get another answer after a change. It calls yield with variations of
// base, until yield returns false; the caller decides each of them with both configurations. before and after
// are for the routes that have the address of base. Either is nil if there is no such route.
//
// Every request to these routes gets the same two answers as one that was yielded, or is denied by both. If
// that is not proven, the results say why a loss or a gain of access may have been missed.
func Compare(base Request, before, after *Slice, yield func(*Request) bool) (loss, gain string) {
	q, unproven := question{base: base, comparing: true}, []*string(nil)
	if before != nil && before.set != nil {
		q.sides, unproven = append(q.sides, before), append(unproven, &loss)
	}
	if after != nil && after.set != nil {
		q.sides, unproven = append(q.sides, after), append(unproven, &gain)
	}
	if len(q.sides) == 0 {
		return "", ""
	}

	for i, why := range explore(q, yield).unproven {
		*unproven[i] = why
	}
	return loss, gain
}

// maxCases limits the number of requests in [Set.Access] and the length of each list of samples.
// maxAllCases limits the number of requests in [Set.Cases].
const (
	maxCases    = 256
	maxAllCases = 2048
)

// Cases yields the request, and others that differ from it at the limits of the policies that can apply to
// its principal: both ends of each network and the addresses next to them, each beginning and end of a
// schedule in the next week, and so on. A change of the policies that matters shows in the answer to one of
// them, as far as their number allows and the policies compare with literals.
//
// Deprecated: Use [Compare], which says whether it was complete.
func (s *Set) Cases(r *Request) iter.Seq[*Request] { return s.Slice(r).cases(*r, 0) }

// Cases is [Set.Cases] for one operation: all its requests have it. Those with a tool are a POST.
//
// Deprecated: Use [Compare], which says whether it was complete.
func (sl *Slice) Cases(op Operation) iter.Seq[*Request] {
	r, fixed := sl.request, needOperation|needHost
	r.Operation = op
	if op.Tool != "" {
		r.Method, fixed = http.MethodPost, fixed|needMethod
	}
	return sl.cases(r, fixed)
}

func (sl *Slice) cases(base Request, fixed needs) iter.Seq[*Request] {
	return func(yield func(*Request) bool) {
		first, n, more := base, 1, true
		if !yield(&first) || sl.set == nil {
			return
		}

		for _, g := range []goal{findEachRule, findLimits} {
			if more {
				explore(question{base: base, sides: []*Slice{sl}, goal: g, fixed: fixed, opening: true},
					func(r *Request) bool {
						n++
						more = yield(r) && n < maxAllCases
						return more
					})
			}
		}
	}
}

// excludes reports whether the rule is of the short form, and lists other tools or accounts than this one.
// Then it does not apply.
func (r *rule) excludes(op Operation) bool {
	if op.Account == OwnAccount && r.readsRealName() {
		return false
	}
	return r.short && (r.tools.excludes(op.Tool) || r.accounts.excludes(op.Account))
}

// excludes reports whether there are tests and a name, and it passes none.
func (n *nameTests) excludes(name string) bool {
	return name != "" && len(n.tests) > 0 &&
		!slices.ContainsFunc(n.tests, func(t nameTest) bool { return t.passes(name) })
}
