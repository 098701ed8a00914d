package node

import (
	"fmt"
	"slices"
	"sync"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/secrets"
	"github.com/iapmesh/iapmesh/node/state"
)

// causeSecrets is the cause of a problem that only the node with its keys can find.
const causeSecrets state.Cause = "secrets"

// problem says why this node cannot use the state that it has; nil if it can.
func (a *assembly) problem() *state.Problem {
	if err := a.disks.trouble(); err != nil {
		return &state.Problem{Cause: state.CauseDisk, Err: err}
	}
	v := a.source.Load()
	if v == nil {
		return nil
	}
	if v.Problem != nil {
		return v.Problem
	}
	if err := a.secretsCheck.of(v, a.member); err != nil {
		return &state.Problem{Cause: causeSecrets, Err: fmt.Errorf("this node cannot decrypt its secrets: %w", err)}
	}
	return nil
}

// secretsCheck decrypts the node's secrets whenever one of them changes.
type secretsCheck struct {
	mu   sync.Mutex
	view *state.View // that was checked last; guarded by mu
	err  error       // its result; guarded by mu
}

func (c *secretsCheck) of(v *state.View, member seal.Member) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.view == v || c.view != nil && secrets.Same(c.view.Keyring, v.Keyring):
	case c.view != nil && c.err == nil:
		c.err = secrets.CheckSince(c.view.Keyring, v.Keyring, member)
	default:
		c.err = secrets.Check(v.Keyring, member)
	}
	c.view = v
	return c.err
}

// problemMetrics have one series for each cause.
func (a *assembly) problemMetrics() []prometheus.Collector {
	var out []prometheus.Collector
	for _, cause := range []state.Cause{state.CauseFeature, state.CauseRevocation, state.CauseConfiguration,
		state.CauseDisk, causeSecrets} {
		out = append(out, prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name:        "iapmesh_node_problem",
			Help:        "1 while this node cannot use the state, by cause.",
			ConstLabels: prometheus.Labels{"cause": string(cause)},
		}, func() float64 {
			if p := a.problem(); p != nil && p.Cause == cause {
				return 1
			}
			return 0
		}))
	}
	return out
}

// followFormat marks the data directory once the mesh uses features, so that no program without them starts
// on it.
func (a *assembly) followFormat(v *state.View) {
	if err := a.id.RaiseFormat(v.FeaturesInUse()); err != nil {
		a.quiet.Error("could not save which features the data directory needs", "error", err)
	}
}

// usesAuditStore reports whether the mesh uses the feature audit-store. It is false while the node has no
// view.
func (a *assembly) usesAuditStore() bool {
	v := a.source.Load()
	return v != nil && slices.Contains(v.FeaturesInUse(), feature.AuditStore)
}
