package access

import (
	"context"
	"fmt"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// keylessServices returns the names of the Services that have no valid service key and have only admin_only
// token rules in one of the configurations. It calls the leader only if such rules exist.
func (m *Mesh) keylessServices(
	ctx context.Context, configs ...*resource.Configuration,
) (map[string]bool, error) {
	keyless := map[string]bool{}
	for _, config := range configs {
		for name, s := range config.Services {
			if s.HasOnlyAdminTokens() {
				keyless[name] = true
			}
		}
	}
	if len(keyless) == 0 {
		return keyless, nil
	}

	resp, err := iapmeshv1.NewKeyServiceClient(m.API).ListKeys(ctx, new(iapmeshv1.ListKeysRequest))
	if err != nil {
		return nil, fmt.Errorf("list service keys: %w", fault.FromStatus(err))
	}
	for _, listed := range resp.Keys {
		// A key that this binary cannot parse may still be valid.
		if key, err := state.KeyOf(listed); err != nil || key.CheckService(m.now()) == nil {
			delete(keyless, listed.Service)
		}
	}
	return keyless, nil
}
