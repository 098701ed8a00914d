package translate

import (
	"errors"
	"fmt"
	"slices"

	"github.com/iapmesh/iapmesh/node/resource"
)

// WriterConflictError indicates that the controller left routes unchanged because another editor last applied
// them. That editor is usually the controller of a second cluster in the region, whose routes follow the same
// naming scheme.
type WriterConflictError struct {
	Service, Zone string
	Route         string // one of the affected routes
}

func (e *WriterConflictError) Error() string {
	return fmt.Sprintf("Route/%s was last applied by Service/%s, which is also an editor of Zone/%s, so this "+
		"controller does not change or delete it: run one controller per region, and to hand the routes over, "+
		"ask an owner to remove that Service from the zone's editors", e.Route, e.Service, e.Zone)
}

// spareOthersRoutes removes the routes of other editors from r.Change, and records the conflict in r.Problem.
func (in *Input) spareOthersRoutes(r *Result) {
	if r.Change == nil {
		return
	}

	others := map[resource.Ref]bool{}
	var conflict *WriterConflictError
	for _, doc := range r.Stored {
		route := routeIn(doc)
		if service := in.OtherWriters[route.Name]; service != "" {
			others[doc.Ref()] = true
			conflict = &WriterConflictError{Service: service, Zone: route.Zone, Route: route.Name}
		}
	}
	if conflict == nil {
		return
	}

	change := *r.Change
	change.Set = slices.DeleteFunc(slices.Clone(change.Set),
		func(doc resource.Document) bool { return others[doc.Ref()] })
	change.Delete = slices.DeleteFunc(slices.Clone(change.Delete),
		func(ref resource.Ref) bool { return others[ref] })

	switch remaining := len(change.Set) + len(change.Delete); {
	// Drop the change if nothing is left of it, or if all stored routes belong to the other editor. Adding a
	// path would then alter a host that the other cluster serves.
	case remaining == 0 || len(others) == len(r.Stored):
		r.Change = nil
	case remaining < len(r.Change.Set)+len(r.Change.Delete):
		r.Change = &change
	default:
		return // the change concerns only this controller's routes
	}
	r.Problem = errors.Join(conflict, r.Problem)
}
