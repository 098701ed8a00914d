package migrate

import (
	"context"
	"slices"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// enableBaseline marks feature.Baseline as in use, so that the leader can rely on those features, and nodes
// below the floor fail closed. It need not check the other nodes: this node did so before it started.
func (s Store) enableBaseline(ctx context.Context, term store.Term) error {
	format := &iapmeshv1.StateFormat{Version: feature.Format}
	stored, err := s.Get(ctx, state.PathFormat)
	if err == nil {
		err = decode(stored, format)
	}
	if err != nil && !fault.Is(err, fault.NotFound) {
		return err
	}

	missing := feature.Missing(feature.Baseline(), format.Features)
	if len(missing) == 0 || format.Version > feature.Format {
		return nil
	}

	puts, err := s.incompleteCutoffs(ctx)
	if err != nil {
		return err
	}

	puts = append(puts, state.PutFormat(feature.Union(format.Features, missing)))
	at, err := s.Commit(ctx, store.Txn{Term: term, Puts: puts})
	if err != nil {
		return err
	}
	return s.Enabled(ctx, at, missing)
}

// incompleteCutoffs returns a record that marks the list of ended sign-ins as incomplete, if a control node
// ran a release before 0.5. As the leader, that node ended sign-ins without listing them.
func (s Store) incompleteCutoffs(ctx context.Context) ([]store.Entry, error) {
	nodes, at, err := s.List(ctx, state.PrefixNode)
	if err != nil {
		return nil, err
	}

	v, _ := state.Build(nodes, at) // the error is about the records that were left out
	for _, n := range v.Keyring.ControlNodes() {
		if !slices.Contains(n.Features, "offline-sign-ins") {
			return []store.Entry{state.PutIncompleteCutoffs(at)}, nil
		}
	}
	return nil, nil
}
