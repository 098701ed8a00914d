package signins

import (
	"context"
	"iter"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/state"
)

// errMoving is returned instead of storing or checking a sign-in during a storage engine migration, because
// anything written after Export would be lost. Proxies resend new sign-ins until the new engine accepts them,
// and checks must wait because a refresh token can be used only once.
var errMoving = fault.New(fault.Unavailable, "the mesh is moving to another engine")

func moving(view *state.View) bool { return view.Revision.Epoch < view.Keyring.Mesh.EngineEpoch }

// Export yields all records in their stored form, for migration to another storage engine. It first waits for
// in-flight provider calls. It returns Conflict if no migration is in progress.
func (s *SignIns) Export(ctx context.Context) (iter.Seq2[store.Entry, error], error) {
	if _, _, err := s.leading(); err != nil {
		return nil, err
	}
	if view := s.cfg.Views.Load(); view == nil || !moving(view) {
		return nil, fault.New(fault.Conflict, "export sign-ins: the mesh is not migrating to another "+
			"storage engine")
	}

	s.mu.Lock()
	flights := slices.DeleteFunc(slices.Collect(maps.Values(s.flights)),
		func(f *flight) bool { return !f.started })
	s.mu.Unlock()

	for _, f := range flights {
		select {
		case <-f.done:
		case <-ctx.Done():
			return nil, fault.New(fault.Unavailable, "export sign-ins: %w", context.Cause(ctx))
		}
	}
	return s.cfg.Records.Records(ctx), nil
}
