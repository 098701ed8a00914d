package policy

import (
	"cmp"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// OpenPaths finds the permits of a route that try to restrict a path to fewer people, although a wider permit
// already allows it, as in [{authenticated: true}, {groups: [admins], paths: [/admin/]}]. It omits the
// permits that [Set.VoidConditions] reports, and never reports "not proven".
//
// Each finding has Slip.Once set, unless its permit requires MFA. Such a finding is omitted if it already
// existed for the same two permits in before, the previous policy set, which may be nil. The known argument
// lists users who have signed in, and is used to estimate how groups overlap.
func (s *Set) OpenPaths(route string, before *Set, known []identity.Identity) (out []Slip) {
	defer func() { // a stored rule must not crash the leader
		if p := recover(); p != nil {
			out = append(out, Slip{Owner: Owner{Route: route}, Text: fmt.Sprintf("check for wider rules: %v", p)})
		}
	}()

	permits := s.permitsOf(route)
	if len(permits) < 2 {
		return nil
	}

	now := &openPathCheck{voidCheck: voidCheck{set: s}, route: route, known: known}
	earlier := &openPathCheck{voidCheck: voidCheck{set: before}, route: route, known: known}
	oldPermits := before.permitsOf(route)
	unchanged := slices.EqualFunc(permits, oldPermits, (*rule).sameGrant)

	for _, permit := range permits {
		if unchanged && permit.needs&needMFA == 0 {
			continue
		}

		found := now.run(permit, func(wider *rule, once bool) bool {
			sameWider := func(old *rule, _ bool) bool { return old.sameGrant(wider) }
			hadIt := func(old *rule) bool {
				return old.sameGrant(permit) && (unchanged || earlier.run(old, sameWider) != nil)
			}
			return !once || !slices.ContainsFunc(oldPermits, hadIt)
		})
		if found != nil && (permit.needs&needSafeguard == 0 || now.firstFinding() == nil) {
			out = append(out, *found)
		}
	}
	return out
}

// sameGrant reports whether two permits of a route have the same callers and conditions.
func (r *rule) sameGrant(other *rule) bool {
	return reflect.DeepEqual(r.who, other.who) && r.sameConditions(other)
}

// permitsOf returns the permits that apply to a route. s may be nil.
func (s *Set) permitsOf(route string) []*rule {
	if s == nil || s.routes[route] == nil {
		return nil
	}
	return slices.DeleteFunc(s.routes[route].rules(), func(r *rule) bool { return r.forbid })
}

// openPathCheck searches one route's permits for paths that a wider permit already allows.
type openPathCheck struct {
	voidCheck
	route string
	known []identity.Identity
	users map[*Slice]int // number of known users in each class; see knownUsers
}

// run returns the first finding for permit that wanted accepts, or nil.
func (c *openPathCheck) run(permit *rule, wanted func(wider *rule, once bool) bool) *Slip {
	if permit.needs&(needPath|needUnder|needSignIn) == 0 || c.steps >= maxVoidSteps ||
		scopeEntity(permit.tree.Resource).Type != typeRoute {
		return nil
	}

	c.at, c.rule = c.set.cachedSite(c.route), permit
	v := c.reserve()
	if v == nil || len(v.wider) == 0 || len(v.members) == 0 {
		return nil
	}

	forbid := c.compileForbid(v.forbid())
	for _, other := range v.wider {
		definite := v.includesMembers(other)
		if !definite && !v.mayIncludeMembers(other) {
			continue
		}

		// If everyone can read and a few users can also write, assume that the overlap is intended, unless the
		// path looks sensitive.
		example := v.openedBy(other, forbid, permit.tree.Action)
		onlyReads := example == nil && permit.protectsReads() && !other.onlyWrites()
		if onlyReads {
			example = v.openedBy(other, forbid, other.tree.Action)
		}

		weakGuess := (onlyReads || !definite && !other.isBroad()) && !permit.hasAdminPath()
		once := permit.needs&needMFA == 0 || weakGuess
		if example == nil || !definite && !c.seemsWider(other) || !wanted(other, once) {
			continue
		}

		own, first := c.label(permit.id), c.label(other.id)
		text := fmt.Sprintf("%s: does not keep others out, because the wider rule %s already allows %s",
			own, first, c.requestText(example))
		switch {
		case onlyReads:
			text += ". No action is needed if " + own + " is only meant to allow additional methods or people"
		case !definite:
			text += ". No action is needed if " + own + " is only meant to admit additional people"
		}

		outsiders, wider := v.losses(forbid)
		return &Slip{Owner: Owner{Route: c.route}, Once: once,
			Text: advised(text+v.effect(outsiders), c.advice(cmp.Or(wider, first), forbid.tree)).Text}
	}
	return nil
}

// protectsReads reports whether a permit suggests that even reading its paths is sensitive.
func (r *rule) protectsReads() bool {
	return !r.onlyWrites() && (r.needs&needSignIn != 0 || r.hasAdminPath())
}

// mayIncludeMembers reports whether another permit might also apply to the callers of the checked permit, in
// a way that only the identity provider can know. For example, the permits may name two different groups, or
// a group and an email domain.
func (v *reservation) mayIncludeMembers(other *rule) bool {
	if v.rule.isBroad() || slices.ContainsFunc(v.rule.who.ids(), isService) {
		return false
	}
	if other.isBroad() {
		return v.rule.emails == nil
	}

	isPermanent := func(group string) bool { return !strings.HasPrefix(group, identity.TemporaryPrefix) }
	return slices.ContainsFunc(other.groups, isPermanent) && slices.ContainsFunc(v.members,
		func(sl *Slice) bool { return slices.Contains(other.groupIDPs, sl.request.Principal.Provider()) })
}

// seemsWider guesses whether the checked permit is for a subset of other's callers, such as administrators
// among the staff, rather than for additional callers, such as contractors who may read /docs/.
func (c *openPathCheck) seemsWider(other *rule) bool {
	if c.rule.hasAdminPath() {
		return true
	}

	members, outsiders := 0, 0
	for sl, n := range c.knownUsers() {
		switch own, theirs := c.appliesTo(c.rule, sl), c.appliesTo(other, sl); {
		case own && !theirs:
			// The other permit does not cover these users, so the checked permit is for additional callers.
			return false
		case own:
			members += n
		case theirs:
			outsiders += n
		}
	}

	if other.isBroad() {
		return true
	}

	// Administrators are rarely the larger group. This heuristic decides only whether to warn, and never
	// affects access.
	forAdmins := other.hasAdminPath() ||
		!slices.ContainsFunc(other.groups, func(group string) bool { return !isAdminName(group) })
	stricter := c.rule.needs&needSignIn != 0 && other.needs&needSignIn == 0 && !forAdmins
	return c.selects(c.rule)&needPath != 0 && (stricter || members > 0 && outsiders >= members)
}

// maxComparedUsers limits how many known users are compared with the rules of one route.
const maxComparedUsers = 5000

func (c *openPathCheck) knownUsers() map[*Slice]int {
	if c.users == nil {
		c.users = map[*Slice]int{}
		separate := voidCheck{set: c.set, at: c.at} // real users must not become the examples in a warning
		for _, who := range c.known[:min(len(c.known), maxComparedUsers)] {
			if slices.Contains(c.at.Providers, who.Provider()) {
				c.users[separate.sliceOf(who)]++
			}
		}
	}
	return c.users
}

// openedBy returns a request that other allows and that forbid would deny, or nil if there is none. It
// considers only callers outside the checked permit who already have everything that the checked permit
// grants on one of its paths, for the given methods.
func (v *reservation) openedBy(other, forbid *rule, methods ast.IsActionScopeNode) *Request {
	conditions, _ := split(v.rule.tree.Conditions, readsCaller)
	conditions = v.withOperation(conditions)
	parts := [][]ast.ConditionType{nil}
	for _, t := range v.values() {
		parts = append(parts, []ast.ConditionType{when(t.written)})
	}

	outsiders := v.nonMembers(other)
	for _, part := range parts {
		granted, denied := *forbid.tree, *forbid.tree
		granted.Action, granted.Conditions = methods, slices.Concat(conditions, part)
		denied.Action, denied.Conditions = methods, slices.Concat(denied.Conditions, part)
		grant, denial := v.compileForbid(&granted), v.compileForbid(&denied)

		for _, sl := range outsiders {
			if lacking, _ := v.uncovered([]*Slice{sl}, grant); lacking != nil {
				continue
			}
			if r := v.allowedDespite(sl, denial); r != nil {
				return r
			}
		}
	}
	return nil
}
