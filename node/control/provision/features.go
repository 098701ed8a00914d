package provision

import (
	"context"
	"errors"
	"slices"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// CheckNodeFeatures returns an error if a node with the given features lacks a feature that the mesh is
// using.
func CheckNodeFeatures(v *state.View, features []string) error {
	if missing := feature.Missing(v.FeaturesInUse(), features); len(missing) > 0 {
		return state.LacksInUse(missing)
	}
	return nil
}

// FollowFeatures updates node records with the features that the nodes report, and quarantines any node that
// lacks a feature the mesh is using.
func (s *Service) FollowFeatures(ctx context.Context, v *state.View) error {
	_, since := s.Leading()
	var errs []error
	// Reported and features are reused from one node to the next, since most nodes run the same version.
	var reported, features []string
	lacking := CheckNodeFeatures(v, features)

	for _, n := range v.Keyring.TrustedNodes() {
		report, ok := s.Reports.Get(n.ID)
		// Skip reports from before this term, because another leader may have received a newer one.
		if !ok || report.At.Before(since) {
			continue
		}

		if !slices.Equal(report.GetFeatures(), reported) {
			reported, features = report.GetFeatures(), feature.Union(report.GetFeatures())
			lacking = CheckNodeFeatures(v, features)
		}

		// Record a lost feature immediately. Added features are rate-limited, which limits the commits that one
		// node can cause.
		if !slices.Equal(features, n.Features) &&
			(len(feature.Missing(n.Features, features)) > 0 || s.mayChange(n.ID+" features")) {
			errs = append(errs, s.recordFeatures(ctx, n.ID, features))
		}

		// Ignore a report from before the node's release from quarantine, because the node may have been upgraded
		// since.
		if lacking != nil && report.At.After(n.StateSince) {
			_, err := s.QuarantineNode(txn.WithCaller(ctx, "leader"),
				&iapmeshv1.QuarantineNodeRequest{Node: n.ID, Reason: OutdatedReason(lacking)})
			errs = append(errs, err)
		}
	}

	return errors.Join(errs...)
}

// OutdatedReason converts an error from CheckNodeFeatures into a quarantine reason.
func OutdatedReason(lacking error) string {
	text := lacking.Error() + ", then release it"
	return text[:min(len(text), keyring.MaxReason)] // safe to truncate: feature names are ASCII
}

func (s *Service) recordFeatures(ctx context.Context, id string, features []string) error {
	_, err := s.Act(ctx, "record the features of node "+id, func(t *txn.Tx) error {
		t.Upkeep(action.OfNodes)
		n, err := t.Node(id)
		if err != nil {
			return err
		}
		n.Features = features
		t.Put(state.PutNode(n))
		return nil
	})
	if err == nil {
		s.Logger.Info("node features changed", "peer", id, "features", features)
	}
	return err
}
