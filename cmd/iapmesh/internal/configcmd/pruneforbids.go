package configcmd

import (
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// keepForbids removes from a.pruned each Policy that has a forbid on a route that is missing from the files
// but is kept. Otherwise, removing a whole application from the files would leave it running without its
// restrictions.
//
// The resources that such a Policy refers to are kept too, because the leader would refuse to delete them.
func (a *applyRun) keepForbids(c *cli.Context, stored *storedConfig) {
	pruned := map[string]bool{}
	for _, r := range a.pruned {
		pruned[refOf(r)] = true
	}

	var routes []*iapmeshv1.Resource
	mentioned := a.mentioned()
	for _, r := range stored.resources {
		if r.Kind == "Route" && !mentioned[refOf(r)] && !pruned[refOf(r)] {
			routes = append(routes, r)
		}
	}

	forbids := a.vanishingForbids()
	for len(routes) > 0 && len(forbids) > 0 {
		var kept []*iapmeshv1.Resource
		protected := protectedRoutes(stored, forbids, routes)
		for _, name := range slices.Sorted(maps.Keys(protected)) {
			c.Note("%s keeps Policy/%s because it has a forbid on %s, which is kept: to delete the policy anyway, "+
				"add --delete policy/%[2]s", a.pruneFlag(), name, phrase.Some(protected[name], maxListed))
			kept, a.keepsForbids = append(kept, forbids[name]), true
			delete(forbids, name)
		}

		// The routes among the dependencies can have forbids of their own.
		routes = a.keepWithDependencies(c, kept)
	}
}

// vanishingForbids returns the pruned policies that contain a forbid, by name. It ignores a forbid whose ID
// is in the files: that rule has only moved to another Policy, and cannot exist twice.
func (a *applyRun) vanishingForbids() map[string]*iapmeshv1.Resource {
	if !slices.ContainsFunc(a.pruned, func(r *iapmeshv1.Resource) bool { return r.Kind == "Policy" }) {
		return nil
	}

	inFiles := map[string]bool{}
	for _, r := range a.req.Resources {
		for id := range rulesOf(r) {
			inFiles[id] = true
		}
	}

	forbids := map[string]*iapmeshv1.Resource{}
	for _, r := range a.pruned {
		for id, isForbid := range rulesOf(r) {
			if isForbid && !inFiles[id] {
				forbids[r.Name] = r
			}
		}
	}
	return forbids
}

// protectedRoutes maps each Policy's name to the routes that keep it from being pruned. A route counts only
// if the Policy names it, or if both were applied from the same files. If every affected route counted, other
// writers' routes would keep a zone-wide or global forbid from ever being pruned.
func protectedRoutes(
	stored *storedConfig, forbids map[string]*iapmeshv1.Resource, routes []*iapmeshv1.Resource,
) map[string][]string {
	named := map[string]map[string]bool{}
	for name, policy := range forbids {
		named[name] = entitiesIn(cedarCode(policy))
	}

	config, protected := stored.compiled(), map[string][]string{}
	for _, route := range routes {
		counts := func(name string) bool {
			policy := forbids[name]
			return policy != nil &&
				(named[name][refOf(route)] || mayShareFiles(stored.provenance(route), stored.provenance(policy)))
		}

		names := slices.Collect(maps.Keys(forbids)) // any of them may apply to a route that does not compile
		if config.Route(route.Name) != nil {
			names = config.Policy.Texts(route.Name, true, counts)
		}
		for _, name := range names {
			if counts(name) {
				protected[name] = append(protected[name], refOf(route))
			}
		}
	}
	return protected
}

// mayShareFiles reports whether the same writer applied both a route and a Policy from files, or the history
// is too incomplete to rule that out.
func mayShareFiles(route, policy *iapmeshv1.ResourceProvenance) bool {
	return !route.GetComplete() || slices.ContainsFunc(route.AppliedBy, func(name string) bool {
		return !policy.GetComplete() || slices.Contains(policy.AppliedBy, name)
	})
}

// keepWithDependencies removes resources from a.pruned, along with everything that they refer to. It returns
// the routes among them.
func (a *applyRun) keepWithDependencies(
	c *cli.Context, queue []*iapmeshv1.Resource,
) (routes []*iapmeshv1.Resource) {
	for ; len(queue) > 0; queue = queue[1:] {
		kept := queue[0]
		a.pruned = slices.DeleteFunc(a.pruned, func(r *iapmeshv1.Resource) bool { return r == kept })
		a.requirements = slices.DeleteFunc(a.requirements, func(ref string) bool { return ref == refOf(kept) })
		if kept.Kind == "Route" {
			routes = append(routes, kept)
		}

		refersTo := referencesOf(kept)
		for _, r := range a.pruned {
			if refersTo(r) && !slices.Contains(queue, r) {
				c.Note("warning: %s keeps %s because %s is kept and refers to it: to delete it, put %[3]s back in "+
					"the files without that reference", a.pruneFlag(), refOf(r), refOf(kept))
				queue = append(queue, r)
			}
		}
	}
	return routes
}
