package auditpages

import (
	"context"
	"slices"

	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/internal/version"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/auditview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// planSearch resolves the key names in a search, and determines what may be missing from the results.
func planSearch(
	r *web.Request, mesh *access.Mesh, req *iapmeshv1.QueryRequest,
) (*auditread.Plan, error) {
	ring := r.View.Keyring
	planner := auditread.Planner{
		Regions: ring.Contents.Regions(),
		// A live update shows no warnings, so it can skip searching for records from older releases.
		NeverUpgraded: version.AfterPreviousRelease(ring.Mesh.CreatedWith) || !r.LoadedAt().IsZero(),
		Keys: func(context.Context) (keys []*iapmeshv1.ProvisioningKey, _ error) {
			for _, k := range ring.Keys {
				keys = append(keys, state.KeyProto(k))
			}
			return keys, nil
		},
	}

	for _, n := range ring.NodesByRegion() {
		if n.HasRole(keyring.RoleControl) {
			planner.ControlNodes = append(planner.ControlNodes, state.NodeProto(n))
		}
	}
	for _, n := range auditview.ActiveAggregators(r.View) {
		at := slices.IndexFunc(mesh.Aggregators, func(a access.Aggregator) bool { return a.Name == n.Name })
		if at >= 0 {
			planner.Aggregators = append(planner.Aggregators,
				auditread.Aggregator{Node: state.NodeProto(n), Client: mesh.Aggregators[at].Client})
		}
	}
	return planner.Plan(r.Context(), req)
}

// keyNamed returns the key with this ID, or any key with this name, or nil.
func keyNamed(r *web.Request, ref string) *keyring.Key {
	for _, k := range r.View.Keyring.Keys {
		if ref != "" && (k.ID == ref || k.Name == ref) {
			return k
		}
	}
	return nil
}

func sentences(messages []string) (out []string) {
	for _, text := range messages {
		out = append(out, ui.Sentence(text))
	}
	return out
}
