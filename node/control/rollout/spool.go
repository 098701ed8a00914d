package rollout

import (
	"github.com/iapmesh/iapmesh/audit/action"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// spoolWarnings returns a warning if the leader's own audit spool is not accepting records.
func (t *Tracker) spoolWarnings() []*iapmeshv1.Warning {
	text := ""
	switch refusal := t.PendingRefused(); {
	case refusal != nil:
		text = "some actions are in force, but their audit records are still queued in the replicated state: " +
			refusal.Error()
	case t.Admits(action.Apply) != nil:
		text = "the leader's audit spool is not accepting records, so the leader refuses any action that grants " +
			"access or reveals secrets"
	default:
		return nil
	}
	return []*iapmeshv1.Warning{{Kind: iapmeshv1.WarningKind_WARNING_KIND_AUDIT, Subject: t.NodeID, Text: text}}
}
