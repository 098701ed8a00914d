// Package translate decides which routes a cluster's Ingresses should have. It does no I/O.
//
// [Plan] returns the next change for each Ingress. The caller commits the changes, records any that the mesh
// refuses, and plans again until nothing is left. An Ingress whose routes are invalid or refused fails
// closed, because the edit may have been meant to remove access.
package translate

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/iapmesh/iapmesh/node/resource"
)

// Cluster is a complete view of a Kubernetes cluster. If an Ingress is missing from it, that Ingress's routes
// are deleted.
type Cluster struct {
	Ingresses []*networkingv1.Ingress    // only Ingresses of the controller's class
	Services  map[string]*corev1.Service // keyed by namespace/name
}

// Key returns "namespace/name".
func Key(object metav1.Object) string { return object.GetNamespace() + "/" + object.GetName() }

// Input is everything that a plan depends on.
type Input struct {
	Cluster
	Region, ClusterDomain string

	Config  *resource.Configuration // the stored resources
	Zones   []string                // the zones that the controller may edit
	Refused map[ChangeID]error      // the changes that the mesh has refused, with the reasons

	// OtherWriters maps a route's name to the other editor Service that last applied it. The plan neither
	// changes nor deletes these routes.
	OtherWriters map[string]string
}

// Result is the plan for one Ingress.
type Result struct {
	Key     string
	Ingress *networkingv1.Ingress // nil if the Ingress is gone but its routes remain
	Stored  []resource.Document   // the Ingress's current routes
	Change  *Change               // nil if no change is needed or possible

	// Problem is the reason why the Ingress cannot be published, or why a deleted Ingress still has routes.
	Problem error
	// Warning describes what was omitted from the routes of a published Ingress. It is usually empty.
	Warning string
	// HasSolverPaths is set if the Ingress has ACME challenge paths, which get no routes.
	HasSolverPaths bool
}

// Change is the part of a commit that belongs to one Ingress. It must not be split.
type Change struct {
	ID     ChangeID
	Key    string
	Set    []resource.Document
	Delete []resource.Ref
	Closes bool // whether the change fails closed instead of publishing the routes
}

// ChangeID identifies the routes that an Ingress would have after a change.
type ChangeID struct {
	owner  owner
	routes [32]byte
}

// HostConflictError indicates that a host belongs to another Ingress or route. Hosts are never shared: if one
// Ingress's strict route for /admin disappeared, the other Ingress's route for / would serve that path.
type HostConflictError struct {
	Host, Holder string
	owner        owner // the owner of the route that holds the host
}

func (e *HostConflictError) Error() string {
	return fmt.Sprintf("the host %s belongs to %s: use another host, or list all of its paths in one Ingress",
		e.Host, e.Holder)
}

// Plan returns a result for each Ingress, and for each set of routes left behind by a deleted Ingress.
// Deletions come first, followed by Ingresses from oldest to newest. This order sets the precedence when a
// zone is full.
func Plan(in Input) (results []Result) {
	p := newPlanner(&in)

	for _, o := range slices.Sorted(maps.Keys(p.stored)) {
		if p.keys[o] == "" {
			results = append(results, p.planDeleted(o))
		}
	}

	byAge := func(a, b *networkingv1.Ingress) int {
		return cmp.Or(a.CreationTimestamp.Compare(b.CreationTimestamp.Time), cmp.Compare(Key(a), Key(b)))
	}
	for _, ing := range slices.SortedFunc(slices.Values(in.Ingresses), byAge) {
		results = append(results, p.planIngress(ing))
	}

	for _, o := range slices.Sorted(maps.Keys(p.outside)) {
		routes := p.outside[o]
		results = append(results, Result{Key: routes[0].Source, Stored: routes,
			Problem: fmt.Errorf("the controller is not an editor of the zone %q", routeIn(routes[0]).Zone)})
	}

	for i := range results {
		in.spareOthersRoutes(&results[i])
	}
	awaitHandovers(results)
	return results
}

// OthersDigest returns a digest of the resources that the region's controller does not manage.
func OthersDigest(config *resource.Configuration, region string) [32]byte {
	return digest(slices.DeleteFunc(config.Documents(), func(d resource.Document) bool {
		route, ok := d.Spec.(*resource.Route)
		return ok && ownerOfRoute(region, route) != ""
	}))
}

type planner struct {
	*Input
	keys    map[owner]string // namespace/name of each existing Ingress
	stored  map[owner][]resource.Document
	holders map[string][]holder // by host

	// outside holds the routes that are named like the controller's, but are in zones that it cannot edit. The
	// controller may have lost access to the zone, or another team may have copied the name, so these routes
	// must not block a change.
	outside map[owner][]resource.Document
}

// holder is a route that serves a host, or is planned to serve it.
type holder struct {
	owner owner // empty for a route that the controller does not manage
	route string
}

func newPlanner(in *Input) *planner {
	p := &planner{Input: in, keys: map[owner]string{}, stored: map[owner][]resource.Document{},
		holders: map[string][]holder{}, outside: map[owner][]resource.Document{}}

	for _, ing := range in.Ingresses {
		p.keys[ownerOfIngress(in.Region, ing.Namespace, ing.Name)] = Key(ing)
	}

	for _, route := range in.Config.Routes {
		o := ownerOfRoute(in.Region, route)
		if o != "" && slices.Contains(in.Zones, route.Zone) {
			p.stored[o] = append(p.stored[o], in.Config.Document(route.Ref()))
		} else if o != "" {
			p.outside[o] = append(p.outside[o], in.Config.Document(route.Ref()))
		}

		if route.TCPPort() == "" {
			for _, host := range route.Hosts {
				p.holders[host] = append(p.holders[host], holder{o, route.Name})
			}
		}
	}
	return p
}

func (p *planner) planIngress(ing *networkingv1.Ingress) Result {
	o := ownerOfIngress(p.Region, ing.Namespace, ing.Name)
	r := Result{Key: Key(ing), Ingress: ing, Stored: p.stored[o]}

	ing, r.HasSolverPaths = withoutSolverPaths(ing)
	if r.HasSolverPaths && len(ing.Spec.Rules) == 0 {
		r.Problem = errOnlySolverPaths
	} else {
		r.Change, r.Warning, r.Problem = p.publish(o, ing)
	}
	if r.Problem == nil {
		return r
	}

	r.Change = p.failClosed(o, p.closed(ing, r.Stored), nil, p.emptied(r.Stored))
	r.Stored = slices.Concat(r.Stored, p.outside[o])
	delete(p.outside, o)
	return r
}

func (p *planner) planDeleted(o owner) Result {
	r := Result{Key: p.keyOf(o), Stored: p.stored[o]}

	r.Change, r.Problem = p.changeTo(o, nil)
	if r.Problem != nil {
		r.Change = p.failClosed(o, p.emptied(r.Stored))
	}
	return r
}

// publish returns the change that gives an Ingress its routes, and reserves their hosts. A host that another
// Ingress is giving up becomes free in the next plan, so that the changes of one plan are independent.
func (p *planner) publish(o owner, ing *networkingv1.Ingress) (_ *Change, warning string, _ error) {
	template, err := p.templateOf(ing, p.stored[o])
	if err != nil {
		return nil, "", err
	}

	routes, err := p.routesOf(ing, template)
	if err != nil {
		return nil, "", err
	}
	for _, rule := range ing.Spec.Rules {
		if err := p.checkHost(o, rule.Host); err != nil {
			return nil, "", err
		}
	}

	change, err := p.changeTo(o, routes)
	if err != nil {
		return nil, "", err
	}
	for _, rule := range ing.Spec.Rules {
		p.holders[rule.Host] = []holder{{owner: o}}
	}
	return change, omissionWarning(&template, routes), nil
}

func (p *planner) checkHost(o owner, host string) error {
	holders := p.holders[host]
	if len(holders) == 0 || slices.ContainsFunc(holders, func(h holder) bool { return h.owner == o }) {
		return nil
	}

	conflict := &HostConflictError{Host: host, Holder: "Route/" + holders[0].route, owner: holders[0].owner}
	if key := p.keys[conflict.owner]; key != "" {
		conflict.Holder = "the Ingress " + key
	}
	return conflict
}

// awaitHandovers leaves an Ingress unchanged, instead of switching it to its fail-closed routes, if it
// claims a host that another Ingress may release by the next plan. Otherwise, moving a host between two
// Ingresses would interrupt the receiving Ingress's other hosts.
func awaitHandovers(results []Result) {
	changing := map[owner]bool{}
	for _, r := range results {
		// Two conflicting Ingresses must not wait for each other.
		if r.Change != nil && !errors.As(r.Problem, new(*HostConflictError)) {
			changing[r.Change.ID.owner] = true
		}
	}

	for i, r := range results {
		if conflict, ok := errors.AsType[*HostConflictError](r.Problem); ok && changing[conflict.owner] {
			results[i].Change = nil
		}
	}
}

// failClosed returns a change that switches to the first set of fallback routes that the mesh has not
// refused.
func (p *planner) failClosed(o owner, fallbacks ...[]resource.Document) *Change {
	for _, routes := range fallbacks {
		if change, err := p.changeTo(o, routes); err == nil {
			if change != nil {
				change.Closes = true
			}
			return change
		}
	}
	return nil
}

// changeTo returns the change that leaves an Ingress with exactly the given routes. If the mesh has refused
// that change, it returns the refusal as an error. Both results are nil if the Ingress already has the
// routes.
func (p *planner) changeTo(o owner, routes []resource.Document) (*Change, error) {
	change := &Change{ID: ChangeID{o, digest(routes)}, Key: p.keyOf(o)}

	wanted := map[resource.Ref]bool{}
	for _, doc := range routes {
		wanted[doc.Ref()] = true
		if p.Config.Document(doc.Ref()).Hash != doc.Hash {
			change.Set = append(change.Set, doc)
		}
	}
	for _, doc := range p.stored[o] {
		if !wanted[doc.Ref()] {
			change.Delete = append(change.Delete, doc.Ref())
		}
	}

	if len(change.Set)+len(change.Delete) == 0 {
		return nil, nil
	}
	if err := p.Refused[change.ID]; err != nil {
		return nil, err
	}
	return change, nil
}

// keyOf returns the namespace/name of an Ingress. For a deleted Ingress, it uses the Source of the stored
// routes.
func (p *planner) keyOf(o owner) string {
	if key := p.keys[o]; key != "" {
		return key
	}
	return p.stored[o][0].Source
}

func digest(docs []resource.Document) [32]byte {
	hashes := make(map[resource.Ref][32]byte, len(docs))
	for _, doc := range docs {
		hashes[doc.Ref()] = doc.Hash
	}
	return resource.Digest(hashes)
}
