package resource

import (
	"context"
	"fmt"
	"iter"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
	"github.com/iapmesh/iapmesh/policy"
)

// maxSlips limits the number of warnings about one resource's deny rules.
const maxSlips = 10

// slipCache caches the likely rule mistakes that policy.Set.Slips found in a configuration. The results do
// not depend on the current time.
type slipCache struct {
	slips memo[[]policy.Slip]
	void  memo[[]policy.Slip] // results of policy.Set.VoidConditions

	hazards memo[[]Hazard]

	// These per-route caches keep the progress of an interrupted review, so that a caller who timed out can
	// succeed by retrying.
	voidByRoute routeMemo[[]policy.Slip]
	openRoutes  routeMemo[bool] // see hasOpenPaths
}

// memo caches the result of a search. Unlike sync.Once, it forgets a search that was interrupted, and never
// makes one caller wait for another caller's search.
type memo[T any] struct{ result atomic.Pointer[T] }

func (m *memo[T]) get(ctx context.Context, search func() T) T {
	if cached := m.result.Load(); cached != nil {
		return *cached
	}

	found := search()
	if ctx.Err() == nil {
		m.result.Store(&found)
	}
	return found
}

// routeMemo holds one memo per route name.
type routeMemo[T any] struct{ memos sync.Map }

func (m *routeMemo[T]) get(route string, search func() T) T {
	own, _ := m.memos.LoadOrStore(route, new(memo[T]))
	return own.(*memo[T]).get(context.Background(), search) // one route's search always finishes
}

// policiesPerSearch is the number of Policies that are searched in one batch. Batching saves work because
// every search must first classify all routes.
const policiesPerSearch = 16

// searchSlips runs policy.Set.Slips in batches. Like the other searches, it stops early if ctx is canceled.
func (c *Configuration) searchSlips(
	ctx context.Context, owners []policy.Owner, since time.Time,
) (found []policy.Slip) {
	var searches [][]policy.Owner
	var policies []policy.Owner
	for _, owner := range owners {
		if owner.Policy != "" {
			policies = append(policies, owner)
		} else {
			searches = append(searches, []policy.Owner{owner})
		}
	}

	for _, batch := range slices.AppendSeq(searches, slices.Chunk(policies, policiesPerSearch)) {
		if ctx.Err() != nil {
			break
		}
		found = append(found, c.Policy.Slips(batch, since)...)
	}
	slices.SortStableFunc(found, byResource)
	return found
}

// slips returns the likely mistakes in all deny rules and forbid policies. It reuses the results of before,
// which may be nil, for routes that the change cannot have affected.
func (c *Configuration) slips(ctx context.Context, before *Configuration) []policy.Slip {
	if c.slipCache == nil { // c was not compiled
		return nil
	}
	if before == c || before != nil && before.slipCache == nil {
		before = nil
	}
	return c.slipCache.slips.get(ctx, func() []policy.Slip {
		affected := c.affectedSince(before)
		var owners []policy.Owner
		for ref, d := range c.docs {
			if r, ok := d.Spec.(*Route); ref.Kind == "Policy" || ok && len(r.Deny) > 0 && affected(r) {
				owners = append(owners, ownerOf(ref))
			}
		}

		found := c.searchSlips(ctx, owners, time.Time{})
		if before != nil {
			for _, s := range before.slips(ctx, nil) {
				if r := c.Route(s.Owner.Route); r != nil && !affected(r) {
					found = append(found, s)
				}
			}
		}
		slices.SortStableFunc(found, byResource)
		return found
	})
}

// affectedSince returns a function that reports whether a route, or the set of requests that it receives, may
// differ from before.
func (c *Configuration) affectedSince(before *Configuration) func(*Route) bool {
	if before == nil {
		return func(*Route) bool { return true }
	}

	paths, others := map[string][]string{}, false // paths maps each host to the prefixes of its changed routes
	for _, pair := range [][2]*Configuration{{c, before}, {before, c}} {
		for ref, d := range pair[0].docs {
			if pair[1].docs[ref].Hash == d.Hash {
				continue
			}
			r, isRoute := d.Spec.(*Route)
			if !isRoute {
				others = true
				continue
			}
			for _, host := range r.Hosts {
				_, domain, _ := strings.Cut(host, ".")
				for _, at := range []string{host, "*." + domain} {
					paths[at] = append(paths[at], policy.Fold(r.prefix()))
				}
			}
		}
	}

	return func(r *Route) bool {
		own := policy.Fold(r.prefix())
		nested := func(path string) bool { return strings.HasPrefix(path, own) || strings.HasPrefix(own, path) }
		// For a route without identity providers, the result depends on whether any policy allows something, so a
		// change to any other kind of resource affects it.
		return others && len(r.IdentityProviders) == 0 || before.docs[r.Ref()].Hash != c.docs[r.Ref()].Hash ||
			slices.ContainsFunc(r.Hosts, func(host string) bool { return slices.ContainsFunc(paths[host], nested) })
	}
}

func ownerOf(ref Ref) policy.Owner {
	if ref.Kind == "Policy" {
		return policy.Owner{Policy: ref.Name}
	}
	return policy.Owner{Route: ref.Name}
}

func refOf(o policy.Owner) Ref {
	if o.Policy != "" {
		return Ref{"Policy", o.Policy}
	}
	return Ref{"Route", o.Route}
}

func byResource(a, b policy.Slip) int { return refOf(a.Owner).Compare(refOf(b.Owner)) }

// nameIn identifies a name within a resource.
type nameIn struct {
	resource Ref
	text     string
}

// reviewSlips rejects values in deny rules and forbid policies that the change adds, that provably match no
// request, and that look like mistakes. It warns about all other likely mistakes. The wrong argument holds
// the names that have already been reported.
func (c *Configuration) reviewSlips(
	ctx context.Context, ch Change, wrong map[nameIn]bool,
) (out finding.List, errs []error) {
	slips := c.slipsAt(ctx, ch)
	var owners []policy.Owner
	for _, s := range slips {
		if ch.Changed(refOf(s.Owner)) {
			owners = append(owners, s.Owner)
		}
	}

	var stored map[policy.Owner]map[string]bool
	if ch.Before != nil {
		stored = ch.Before.Policy.Values(slices.Compact(owners))
	}

	var refused, suspect, superseded []policy.Slip
	for _, s := range slips {
		ref := refOf(s.Owner)
		isNew := func(value string) bool { return !stored[s.Owner][value] }
		added := ch.Changed(ref) && slices.ContainsFunc(s.Values, isNew)
		switch {
		case wrong[nameIn{ref, s.Literal}]:
			superseded = append(superseded, s)
		case s.Evident: // a hazard; see evidentSlips
		case s.Certain && added:
			refused = append(refused, s)
		case added || !s.Once:
			suspect = append(suspect, s)
		}
	}

	for _, w := range slipTexts(refused) {
		field := "deny"
		if w.Resource.Kind == "Policy" {
			field = "cedar"
		}
		errs = append(errs, fault.About(w.Resource.errorf(fault.Invalid, "%s", w.Text), diag.Field.Ref(field)))
	}
	return slices.Concat(slipFindings(diag.FindingDenyIneffective, suspect),
		onlyUnproven(diag.FindingDenyIneffective, superseded),
		slipFindings(diag.FindingWiderRule, c.unprovenVoidConditions(ctx, ch.Before)),
		slipFindings(diag.FindingWiderRule, c.openPaths(ctx, ch))), errs
}

// slipsAt is like slips, but also requires the rules of changed resources to match some future request. Rules
// in unchanged resources are exempt, because they were written to expire eventually.
func (c *Configuration) slipsAt(ctx context.Context, ch Change) []policy.Slip {
	slips := c.slips(ctx, ch.Before)
	if ch.Now.IsZero() {
		return slips
	}
	var changed []policy.Owner
	for _, d := range ch.Docs {
		if ref := d.Ref(); (ref.Kind == "Route" || ref.Kind == "Policy") && ch.Changed(ref) {
			changed = append(changed, ownerOf(ref))
		}
	}
	timed := c.Policy.ReadClock(changed)
	isTimed := func(s policy.Slip) bool { return slices.Contains(timed, s.Owner) }
	return append(slices.DeleteFunc(slices.Clone(slips), isTimed), c.searchSlips(ctx, timed, ch.Now)...)
}

// slipWarnings returns warnings about the stored deny rules and forbid policies.
func (c *Configuration) slipWarnings() []RuleWarning {
	misspelt, wrong := c.misspeltDenies()
	reported := func(s policy.Slip) bool {
		return s.Once || s.Evident || wrong[nameIn{refOf(s.Owner), s.Literal}]
	}
	slips := slices.DeleteFunc(slices.Clone(c.slips(context.Background(), nil)), reported)
	return append(slipTexts(slips), slipTexts(misspelt)...)
}

// misspeltDenies finds the names in deny rules and Cedar policies that Review rejects. Package policy does
// not report them, because it assumes that a user could have any name.
func (c *Configuration) misspeltDenies() (found []policy.Slip, wrong map[nameIn]bool) {
	wrong = map[nameIn]bool{}
	noUsers, verdicts := spelling.NewKnown(), map[spelling.Name]error{}
	for ref, d := range c.docs {
		for _, m := range deniableMentions(d.Spec) {
			err, known := verdicts[m.Name]
			switch {
			case known:
			case m.Kind == spelling.Group && c.IsTemporary(m.Text):
				err = c.CheckTemporary(m.Text)
			default:
				err = c.checkName(m, noUsers)
			}
			verdicts[m.Name] = err
			if err != nil {
				wrong[nameIn{ref, m.Text}] = true
				found = append(found, policy.Slip{Owner: ownerOf(ref), Text: fmt.Sprintf("%s: %v", m.field, err)})
			}
		}
	}

	slices.SortStableFunc(found, byResource)
	return found, wrong
}

// perResource groups slips (likely rule mistakes) by resource. For each resource, it yields the first
// maxSlips slips and the remainder. The slips of one resource must be adjacent in the input.
func perResource(slips []policy.Slip) iter.Seq2[[]policy.Slip, []policy.Slip] {
	return func(yield func(shown, omitted []policy.Slip) bool) {
		for len(slips) > 0 {
			n := 1
			for n < len(slips) && slips[n].Owner == slips[0].Owner {
				n++
			}
			if shown := min(n, maxSlips); !yield(slips[:shown], slips[shown:n]) {
				return
			}
			slips = slips[n:]
		}
	}
}

// slipTexts returns a warning for each of the first maxSlips slips of a resource, and one more warning that
// counts the rest.
func slipTexts(slips []policy.Slip) (out []RuleWarning) {
	for shown, omitted := range perResource(slips) {
		for _, s := range shown {
			out = append(out, RuleWarning{refOf(s.Owner), s.Text})
		}
		if len(omitted) > 0 {
			out = append(out, RuleWarning{refOf(shown[0].Owner), "and " + phrase.Count(len(omitted), "more value")})
		}
	}
	return out
}

// slipFindings is like slipTexts, but returns structured results. Slips whose search was inconclusive
// (Unproven) get findings even beyond the first maxSlips, so that truncating the list does not hide them all.
func slipFindings(code string, slips []policy.Slip) (out finding.List) {
	for shown, omitted := range perResource(slips) {
		found := findingsOf(code, slipTexts(slices.Concat(shown, omitted)))
		for i, s := range shown {
			found[i].Unproven = s.Unproven
			if s.NoRoute {
				found[i].Code = diag.FindingForbidNoRoute
			}
		}
		if len(omitted) > 0 {
			found[len(shown)].Code, found[len(shown)].Incomplete = diag.FindingOmitted, true
		}
		out = append(append(out, found...), onlyUnproven(code, omitted)...)
	}
	return out
}

// onlyUnproven returns findings for the slips whose search was inconclusive (Unproven), at most maxSlips per
// resource. It is called for slips that would otherwise be omitted.
func onlyUnproven(code string, slips []policy.Slip) (out finding.List) {
	unproven := slices.DeleteFunc(slices.Clone(slips), func(s policy.Slip) bool { return !s.Unproven })
	for shown, omitted := range perResource(unproven) {
		for _, f := range findingsOf(code, slipTexts(shown)) {
			f.Unproven, f.Incomplete = true, len(omitted) > 0
			out = append(out, f)
		}
	}
	return out
}
