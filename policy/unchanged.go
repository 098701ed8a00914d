package policy

import (
	"reflect"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// A forbid that a change leaves alone denies the same requests before and after. It can hide a difference
// between the two configurations, but cannot cause one. A diff therefore leaves such forbids out while it
// looks for the callers and the kinds of difference that are worth a search.

// sharedForbids holds the result of unchangedForbids for a route and its successor.
type sharedForbids struct {
	after *site
	rules map[*rule]bool
}

// forbidsSharedWith caches its last result, because a diff repeats the call for each caller.
func (at *site) forbidsSharedWith(after *site) map[*rule]bool {
	shared := at.shared.Load()
	if shared == nil || shared.after != after {
		shared = &sharedForbids{after, unchangedForbids(at, after)}
		at.shared.Store(shared)
	}
	return shared.rules
}

// unchangedForbids returns the forbids that deny the same requests to the same caller on both routes. The
// result has each forbid twice if the two sets compiled it separately.
func unchangedForbids(before, after *site) map[*rule]bool {
	if before.exact != after.exact || before.operations != after.operations ||
		!before.entity.Equal(after.entity) || before.closings != nil || after.closings != nil {
		return nil
	}

	earlier := map[string]*rule{}
	for _, r := range before.rules() {
		// Schedules, regions, personal accounts and temporary groups can change while a rule stays the same.
		if r.forbid && r.needs&(needActive|needRegion) == 0 && !r.readsRealName() &&
			!slices.ContainsFunc(r.groups, isTemporary) {
			earlier[string(r.id)] = r
		}
	}

	same := map[*rule]bool{}
	for _, r := range after.rules() {
		if was := earlier[string(r.id)]; was != nil && r.equals(was) {
			same[r], same[was] = true, true
		}
	}
	return same
}

func isTemporary(group string) bool { return strings.HasPrefix(group, identity.TemporaryPrefix) }

// equals reports whether two rules have the same effect, callers and conditions.
func (r *rule) equals(other *rule) bool {
	return r == other || r.forbid == other.forbid && r.short == other.short && r.sameConditions(other) &&
		reflect.DeepEqual(r.tree.Principal, other.tree.Principal) && reflect.DeepEqual(r.emails, other.emails)
}

// MayChange reports whether a caller may lose or gain access. It is a cheaper search than [Compare], whose
// parameters it shares, and its result may be true without a request that shows the change.
func MayChange(base Request, before, after *Slice, yield func(*Request) bool) (loss, gain bool) {
	loss, gain = before != nil && before.set != nil, after != nil && after.set != nil
	if !loss || !gain || before.unsure || after.unsure ||
		!reflect.DeepEqual(before.request.Principal, after.request.Principal) {
		return loss, gain
	}

	same := before.site().forbidsSharedWith(after.site())
	isUnchanged := func(r *rule) bool { return same[r] }
	if !slices.ContainsFunc(before.rules, isUnchanged) {
		return true, true
	}

	q := question{base: base, comparing: true}
	for _, sl := range []Slice{*before, *after} {
		sl.rules = slices.DeleteFunc(slices.Clone(sl.rules), isUnchanged)
		q.sides = append(q.sides, &sl)
	}

	stopped := false
	w := explore(q, func(r *Request) bool {
		stopped = !yield(r)
		return !stopped
	})
	return stopped || w.alone[0] || w.unproven[0] != "", stopped || w.alone[1] || w.unproven[1] != ""
}

func (sl *Slice) site() *site { return sl.set.cachedSite(sl.request.Route) }

// revealing returns the rules of the routes, before and after a change, whose callers may reveal a
// difference. It omits the unchanged forbids that can only deny more to the callers that they name.
func revealing(routes []string, before, after *Set) (rules []*rule) {
	var sites []*site
	for _, s := range []*Set{before, after} {
		for _, name := range routes {
			if s.routes[name] != nil {
				sites = append(sites, s.cachedSite(name))
				rules = append(rules, s.routes[name].rules()...)
			}
		}
	}
	if len(routes) != 1 {
		return rules
	}

	var same map[*rule]bool
	if len(sites) == 2 {
		same = sites[0].forbidsSharedWith(sites[1])
	}
	return slices.DeleteFunc(rules, func(r *rule) bool {
		return (same[r] || r.forbid && len(sites) == 1) && !r.exemptsCallers()
	})
}

// exemptsCallers reports whether a caller may avoid a rule by having a group or an address.
func (r *rule) exemptsCallers() bool {
	for t := range formulaOf(r).terms() {
		if t.reads&readsCaller != 0 && !t.guard && (t.negated || t.attribute == "" || len(t.patterns) > 0) {
			return true
		}
	}
	return false
}

// NamedInChange is like [Set.Named] for the routes before and after a change, but omits the identities that
// cannot reveal a difference.
func NamedInChange(routes []string, before, after *Set) []identity.Identity {
	return namedBy(revealing(routes, before, after))
}
