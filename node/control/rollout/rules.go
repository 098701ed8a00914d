package rollout

import (
	"fmt"
	"strings"
	"sync"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxRuleWarnings limits the number of rule warnings that a status lists, and therefore the number of metric
// series.
const maxRuleWarnings = 20

// ruleReview caches the rule warnings for the latest configuration. The zero value is ready to use.
type ruleReview struct {
	mu    sync.Mutex
	of    *resource.Configuration
	found []resource.RuleWarning
}

// warnings returns warnings for stored rules that are unlikely to do what their authors intended.
func (r *ruleReview) warnings(v *state.View) (out []*iapmeshv1.Warning) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.of != v.Config {
		r.of, r.found = v.Config, v.Config.RuleWarnings()
	}

	for _, w := range r.found[:min(len(r.found), maxRuleWarnings)] {
		out = append(out, &iapmeshv1.Warning{
			Kind: iapmeshv1.WarningKind_WARNING_KIND_RULE, Subject: w.Resource.String(), Text: w.String(),
			Command: fmt.Sprintf("iapmesh get %s %s -o yaml", strings.ToLower(w.Resource.Kind), w.Resource.Name),
		})
	}

	if more := len(r.found) - maxRuleWarnings; more > 0 {
		var omitted []string
		for _, w := range r.found[maxRuleWarnings:] {
			omitted = append(omitted, diag.Resource(w.Resource.Kind).Ref(w.Resource.Name))
		}
		out = append(out, &iapmeshv1.Warning{
			Kind: iapmeshv1.WarningKind_WARNING_KIND_RULE, Subject: "more resources", Objects: omitted,
			Text: fmt.Sprintf("this list omits %s about rules", phrase.Count(more, "more warning")),
		})
	}
	return out
}
