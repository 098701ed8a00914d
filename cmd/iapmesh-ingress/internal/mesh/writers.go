package mesh

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	"github.com/iapmesh/iapmesh/node/resource/zonecheck"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// The first page of the history is small, because most reads need only the newest change and the leader
// verifies each change that it returns.
const (
	firstPageSize = 2
	laterPageSize = 200
)

// history reads the changes to a mesh's configuration.
type history interface {
	listChanges(
		context.Context, *iapmeshv1.ListConfigChangesRequest,
	) (*iapmeshv1.ListConfigChangesResponse, error)
	getChange(context.Context, *iapmeshv1.Revision) (*iapmeshv1.ConfigChange, error)
}

// writers caches which Service last applied each route of an Ingress, so that the history is read only once.
//
// GetResources cannot supply this information, because with_writers covers only changes applied from files.
type writers struct {
	services map[string]string // Service by route name; "" if the history names no Service
	upTo     revision.Revision // the newest change that services reflects
}

// others maps each route to the Service that last applied it, if that Service is not self and is still an
// editor of the route's zone. It reads the history only if one of the zones has such an editor.
func (w *writers) others(
	ctx context.Context, h history, state State, self string,
) (map[string]string, error) {
	editors := map[string][]string{}
	for _, zone := range state.Zones {
		editors[zone] = otherEditors(state.Config, zone, self)
	}

	var routes []string
	for _, r := range state.Config.Routes {
		if len(editors[r.Zone]) > 0 && zonecheck.IsIngressRoute(r) {
			routes = append(routes, r.Name)
		}
	}
	if err := w.update(ctx, h, routes); err != nil {
		return nil, fmt.Errorf("find out who applied the routes: %w", err)
	}

	others := maps.Clone(w.services)
	maps.DeleteFunc(others, func(route, service string) bool {
		return !slices.Contains(editors[state.Config.Route(route).Zone], service)
	})
	return others, nil
}

// otherEditors returns the names of the Services other than self that can edit a zone.
func otherEditors(config *resource.Configuration, zone, self string) (names []string) {
	editors := config.DelegatedZones[zone]
	if editors == nil {
		return nil
	}

	for name, service := range config.Services {
		who := identity.Service(name, service.Groups)
		if name != self && len(resource.RoleEntries(editors.Groups).Matching(config.Policy, &who)) > 0 {
			names = append(names, name)
		}
	}
	return names
}

// update rebuilds w.services for exactly the given routes. It reads the history backward until each route has
// a writer. Once it reaches the changes seen by the last update, it reuses the cached results.
func (w *writers) update(ctx context.Context, h history, routes []string) error {
	earlier, next := w.services, writers{services: map[string]string{}}
	pending := map[string]bool{}
	for _, name := range routes {
		pending[name] = true
	}
	resolve := func(route, service string) {
		if pending[route] {
			next.services[route] = service
			delete(pending, route)
		}
	}

	req := &iapmeshv1.ListConfigChangesRequest{Kind: "Route", PageSize: firstPageSize}
	for len(pending) > 0 {
		page, err := h.listChanges(ctx, req)
		if err != nil {
			return err
		}

		for _, change := range page.Changes {
			at := revision.Revision{Epoch: change.Revision.GetEpoch(), Index: change.Revision.GetIndex()}
			if next.upTo.IsZero() {
				next.upTo = at
			}
			if !w.upTo.Before(at) {
				for route, service := range earlier {
					resolve(route, service)
				}
				earlier = nil
			}
			if len(pending) == 0 {
				break
			}

			service, applied, err := appliedByService(ctx, h, change)
			if err != nil {
				return err
			}
			for _, route := range applied {
				resolve(route, service)
			}
		}

		if page.NextBefore == nil {
			break
		}
		req.Before, req.PageSize = page.NextBefore, laterPageSize
	}

	for route := range pending {
		resolve(route, "")
	}
	*w = next
	return nil
}

// appliedByService returns the routes that a change created or updated, if a Service made the change. A
// manual edit or a restore does not change which cluster a route belongs to.
func appliedByService(
	ctx context.Context, h history, change *iapmeshv1.ConfigChange,
) (service string, routes []string, err error) {
	service, ok := strings.CutPrefix(change.By, identity.ServiceProvider+"/")
	if !ok || change.Baseline {
		return "", nil, nil
	}

	if len(change.Resources) < int(change.ResourceCount) { // a page lists only some of a change's resources
		if change, err = h.getChange(ctx, change.Revision); err != nil {
			return "", nil, err
		}
	}
	for _, r := range change.Resources {
		if r.Kind == "Route" && len(r.HashAfter) > 0 {
			routes = append(routes, r.Name)
		}
	}
	return service, routes, nil
}

func (s *session) listChanges(
	ctx context.Context, req *iapmeshv1.ListConfigChangesRequest,
) (*iapmeshv1.ListConfigChangesResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	return profile.Unary(ctx, s.nodes, iapmeshv1.ConfigHistoryServiceClient.ListConfigChanges, req)
}

func (s *session) getChange(ctx context.Context, at *iapmeshv1.Revision) (*iapmeshv1.ConfigChange, error) {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	return profile.Unary(ctx, s.nodes, confighistory.Get, &iapmeshv1.GetConfigChangeRequest{Revision: at})
}
