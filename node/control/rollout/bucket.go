package rollout

import (
	"fmt"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// bucketWarnings returns warnings for aggregators that have a problem with their object storage.
func (t *Tracker) bucketWarnings(v *state.View) (out []*iapmeshv1.Warning) {
	for n, report := range t.liveReports(v.Keyring.TrustedNodes()) {
		if f := report.GetBucketTrouble(); f != nil && n.HasRole(keyring.RoleAggregator) {
			out = append(out, &iapmeshv1.Warning{
				Kind: iapmeshv1.WarningKind_WARNING_KIND_AUDIT_BUCKET, Subject: n.ID, Since: f.Since,
				Text: fmt.Sprintf("aggregator %s has a problem with its bucket: %s", n.Name, f.Error),
			})
		}
	}
	return out
}
