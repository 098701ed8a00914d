// Package zonecheck decides whether the editors of delegated zones may make a change. It does no I/O.
//
// There are three kinds of restriction:
//
//   - Some fields and values are for owners only. A stored route that has one is read-only for editors.
//   - Each route in a request must be within its zone's bounds. The stored version need not be, so editors
//     can correct or delete a route after an owner has narrowed the zone.
//   - Quotas, conflicts with other routes and the ban on shared caching restrict only what a change adds.
//
// resource.Compile ensures that nothing outside a zone uses the zone's hosts.
package zonecheck

import (
	"errors"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
)

const (
	maxErrors = resource.MaxViolations // maximum errors in one refusal
	maxListed = 10                     // maximum names in one message
)

// Request describes a change requested by a caller who is not an owner.
type Request struct {
	Config *resource.Configuration            // the stored configuration
	Zones  []string                           // the zones that the caller may edit
	Set    map[resource.Ref]resource.Document // including unchanged resources
	Remove []resource.Ref                     // a route that does not exist is ignored
	Spared map[resource.Ref]bool              // entries of Remove that will not be deleted after all
	Nodes  []*keyring.Node                    // nodes whose ports must not be used as upstreams
}

// Check returns nil if the caller's zones permit the request. Otherwise, it joins one Denied error for each
// problem, with the code diag.ErrorZoneBounds, the resource and the field.
func Check(r Request) error {
	c := newChange(r)

	var errs []error
	refuse := func(ref resource.Ref, found resource.Violations) {
		for _, v := range found[:min(len(found), maxErrors-len(errs))] {
			err := diag.At(phrase.Clip(ref.String(), 100), fault.New(fault.Denied, "%s", v))
			errs = append(errs, fault.WithCode(err, diag.ErrorZoneBounds,
				diag.Resource(ref.Kind).Ref(ref.Name), diag.Field.Ref(v.Field)))
		}
	}

	// Quotas come first, because they limit the cost of the other checks.
	for _, zone := range c.Zones {
		refuse(resource.Ref{Kind: "Zone", Name: zone}, c.checkQuotas(zone))
	}
	if len(errs) > 0 {
		return errors.Join(errs...)
	}

	for _, ref := range r.Remove {
		refuse(ref, c.checkStored(ref))
	}
	for _, ref := range slices.SortedFunc(maps.Keys(r.Set), resource.Ref.Compare) {
		found := c.checkStored(ref)
		if len(found) == 0 {
			found = c.checkRoute(r.Set[ref].Spec.(*resource.Route))
		}
		refuse(ref, found)
	}
	return errors.Join(errs...)
}

// CheckRoute runs the part of [Check] that depends only on a route and its zone, so its cost does not grow
// with the configuration.
func CheckRoute(c *resource.Configuration, r *resource.Route) error {
	editors := c.DelegatedZones[r.Zone]
	if editors == nil {
		return fault.New(fault.Denied, "zone: Zone/%s has no editors", r.Zone)
	}

	var errs []error
	for _, v := range slices.Concat(c.OwnerOnly(r), outOfBounds(editors, r, nil)) {
		errs = append(errs, fault.New(fault.Denied, "%s", v))
	}
	return errors.Join(errs...)
}

// Editable reports whether the editors of a stored route's zone can change or delete it.
func Editable(c *resource.Configuration, r *resource.Route) bool { return editableIn(c, r) != "" }

// change is a request with indexes of the routes that would result.
type change struct {
	Request
	before, after map[string][]resource.Document // the editable routes, by zone
	index         routeIndex
	nodePorts     map[endpoint]bool
	denied        map[string]map[string]bool // see countDenied
}

func newChange(r Request) *change {
	r.Zones = slices.DeleteFunc(slices.Clone(r.Zones),
		func(zone string) bool { return r.Config.DelegatedZones[zone] == nil })
	c := &change{Request: r, before: map[string][]resource.Document{}, after: map[string][]resource.Document{},
		index: newRouteIndex(), nodePorts: nodePorts(r.Nodes), denied: map[string]map[string]bool{}}

	removed := map[resource.Ref]bool{}
	for _, ref := range r.Remove {
		removed[ref] = !r.Spared[ref]
	}

	for _, route := range r.Config.Routes {
		if len(c.checkEditable(route)) > 0 {
			c.index.add(route, "")
			continue
		}

		d := r.Config.Document(route.Ref())
		c.before[route.Zone] = append(c.before[route.Zone], d)
		if _, replaced := r.Set[d.Ref()]; !replaced && !removed[d.Ref()] {
			c.after[route.Zone] = append(c.after[route.Zone], d)
			c.index.add(route, route.Zone)
		}
	}

	for _, d := range r.Set {
		if route, ok := d.Spec.(*resource.Route); ok && slices.Contains(c.Zones, route.Zone) {
			c.after[route.Zone] = append(c.after[route.Zone], d)
			c.index.add(route, route.Zone)
		}
	}
	return c
}

// checkStored checks that the caller may replace or delete whatever is stored under a name.
func (c *change) checkStored(ref resource.Ref) (found resource.Violations) {
	if ref.Kind != "Route" {
		found.Add("kind", "editors can change only Routes: ask an owner")
		return found
	}

	if stored := c.Config.Route(ref.Name); stored != nil {
		for _, v := range c.checkEditable(stored) {
			found.Add(v.Field, "%s. This concerns the stored route with this name, which is therefore "+
				"read-only for you: ask an owner", v.Text)
		}
	}
	return found
}

func (c *change) checkEditable(r *resource.Route) (found resource.Violations) {
	if !slices.Contains(c.Zones, r.Zone) {
		found.Add("zone", "must be a zone that you can edit (%s)", list(c.Zones))
		return found
	}
	return c.Config.OwnerOnly(r)
}

// checkRoute checks the new version of a route. The route cannot change zones, because the names of both
// versions begin with their zone.
func (c *change) checkRoute(r *resource.Route) resource.Violations {
	if found := c.checkEditable(r); len(found) > 0 {
		return found
	}
	if found := outOfBounds(c.Config.DelegatedZones[r.Zone], r, c.Config.Route(r.Name)); len(found) > 0 {
		return found
	}
	return slices.Concat(c.checkConflicts(r), c.checkNewGroups(r), checkCaching(c.Config, r))
}

func list(names []string) string {
	if len(names) == 0 {
		return "none"
	}
	return phrase.Some(names, maxListed)
}

func providerOf(group string) string {
	provider, _, _ := strings.Cut(group, "/")
	return provider
}
