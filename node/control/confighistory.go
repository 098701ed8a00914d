package control

import (
	"context"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/control/review/changelog"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type configHistoryServer struct {
	iapmeshv1.UnimplementedConfigHistoryServiceServer
	controller *Controller
}

// ListConfigChanges implements ConfigHistoryService.
func (s *configHistoryServer) ListConfigChanges(
	ctx context.Context, req *iapmeshv1.ListConfigChangesRequest,
) (*iapmeshv1.ListConfigChangesResponse, error) {
	engine, err := s.store(ctx)
	if err != nil {
		return nil, err
	}
	return changelog.List(ctx, engine, req)
}

// GetConfigChange implements ConfigHistoryService.
func (s *configHistoryServer) GetConfigChange(
	ctx context.Context, req *iapmeshv1.GetConfigChangeRequest,
) (*iapmeshv1.GetConfigChangeResponse, error) {
	if req.Revision == nil {
		return nil, fault.New(fault.Invalid, "revision is required")
	}

	engine, err := s.store(ctx)
	if err != nil {
		return nil, err
	}
	change, err := changelog.Get(ctx, engine, state.RevisionOf(req.Revision))
	if err != nil {
		return nil, err
	}

	visible := headerVisibility(ctx)
	for _, r := range change.Resources {
		if r.Before != nil {
			r.Before.Spec = visible.HideChanged(r.Before.Spec, r.After.GetSpec())
		}
		if r.After != nil {
			r.After.Spec = visible.Hide(r.After.Spec)
		}

		// Unlike GetResources, this hides private keys from owners too: diffs end up in tickets and CI logs.
		for _, version := range []*iapmeshv1.Resource{r.Before, r.After} {
			if resource.HasPrivateKey(version.GetSpec()) {
				version.Spec, r.Redacted = resource.HidePrivateKeys(version.Spec), true
			}
		}
	}
	return &iapmeshv1.GetConfigChangeResponse{Change: change}, nil
}

// store returns the storage engine, after waiting until it includes the commits of all previous leaders.
func (s *configHistoryServer) store(ctx context.Context) (changelog.Store, error) {
	if err := s.controller.CatchUp(ctx); err != nil {
		return nil, err
	}
	return s.controller.Store, nil
}
