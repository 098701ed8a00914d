package state

import (
	"maps"
	"slices"
	"sync"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
)

// supportedFeatures is computed once, because every new view is checked against it.
var supportedFeatures = sync.OnceValue(func() []string { return feature.All().Names() })

// Cause is the kind of a Problem, as reported in metrics.
type Cause string

// The possible causes of a Problem.
const (
	CauseFeature       Cause = "feature"       // the mesh uses a feature that this binary lacks
	CauseRevocation    Cause = "revocation"    // the state has a revocation of an unknown kind
	CauseConfiguration Cause = "configuration" // the newest manifest does not compile
	CauseDisk          Cause = "disk"          // the node's disk hangs: see Source.Suspend
)

// Problem describes a part of the state that this binary does not understand and that might deny access.
type Problem struct {
	Cause Cause
	Err   error
}

// problem returns the first reason why the state must not be used to authorize requests, or nil.
func (b *builder) problem() *Problem {
	if missing := feature.Missing(b.format.GetFeatures(), supportedFeatures()); len(missing) > 0 {
		return &Problem{CauseFeature, LacksInUse(missing)}
	}
	if len(b.unknownRevocations) > 0 {
		kind := slices.Min(slices.Collect(maps.Values(b.unknownRevocations)))
		return &Problem{CauseRevocation, fault.New(fault.Internal,
			"a revocation of kind %.40q is not in force, because only a newer iapmesh knows this kind", kind)}
	}
	if b.configErr != nil {
		return &Problem{CauseConfiguration, fault.New(fault.Internal,
			"the newest configuration is not in force: %w", b.configErr)}
	}
	return nil
}

// LacksInUse returns the Denied error for a node whose binary lacks features that the mesh uses.
func LacksInUse(features []string) error {
	return fault.New(fault.Denied, "the mesh uses %s, which this node lacks: upgrade iapmesh on it",
		feature.Text(features))
}
