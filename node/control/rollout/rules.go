package rollout

import (
	"sync"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/rulewarn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// ruleReview caches the rule warnings for the latest configuration. The zero value is ready to use.
type ruleReview struct {
	mu    sync.Mutex
	of    *resource.Configuration
	found []resource.RuleWarning
}

// warnings returns warnings for stored rules that are unsafe, or unlikely to do what their authors intended.
func (r *ruleReview) warnings(v *state.View) []*iapmeshv1.Warning {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.of != v.Config {
		r.of, r.found = v.Config, v.Config.RuleWarnings()
	}

	return append(rulewarn.Unsafe(v.Config.Hazards()), rulewarn.Doubtful(r.found)...)
}
