package rollout

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// copyWarnings returns warnings for aggregators whose records no other aggregator replicates. A mesh with a
// single aggregator gets no warning: that setup is deliberate, and a permanent warning would hide other
// warnings.
func (t *Tracker) copyWarnings(v *state.View) (out []*iapmeshv1.Warning) {
	aggregators := slices.DeleteFunc(v.Keyring.NodesByRegion(), func(n *keyring.Node) bool {
		return !n.Trusted() || !n.HasRole(keyring.RoleAggregator)
	})

	for _, holder := range aggregators {
		if !t.runsAggregator(holder) {
			continue
		}

		var first *iapmeshv1.Warning
		for _, other := range aggregators {
			if other == holder {
				continue
			}
			w := t.notCopying(v, holder, other)
			first = cmp.Or(first, w)
			if w == nil {
				first = nil
				break
			}
		}

		if first != nil {
			out = append(out, first)
		}
	}
	return out
}

// runsAggregator reports whether a node is live and has the aggregator role in its node.yaml.
func (t *Tracker) runsAggregator(n *keyring.Node) bool {
	report, _ := t.Reports.Get(n.ID)
	return t.Reports.Live(n.ID) && slices.Contains(report.GetRoles(), iapmeshv1.Role_ROLE_AGGREGATOR)
}

// notCopying returns a warning if one aggregator (other) has not copied all records from another (holder),
// and nil otherwise. If other is down, notCopying relies on holder's report, which shows how long holder has
// been unable to copy in the opposite direction.
func (t *Tracker) notCopying(v *state.View, holder, other *keyring.Node) *iapmeshv1.Warning {
	reporter, about, up := holder, other, t.runsAggregator(other)
	if up {
		reporter, about = other, holder
	}

	report, _ := t.Reports.Get(reporter.ID)
	for _, u := range report.GetUncopiedAggregators() {
		if u.NodeId != about.ID {
			continue
		}

		why := "is down"
		if up && u.Error == "" {
			why = "is still copying them"
		} else if up {
			why = "cannot copy them: " + u.Error
		} else if t.newWitnesses(v).verdict(other) == nodeCutOff {
			why = "is running, but cut off"
		}

		return &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_AUDIT_COPIES, Subject: holder.ID,
			Objects: diag.Node.Refs(other.ID),
			Since:   u.Since, Text: fmt.Sprintf("audit records on %s are not replicated: aggregator %s %s",
				holder.Name, other.Name, why)}
	}
	return nil
}
