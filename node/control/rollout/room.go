package rollout

import (
	"github.com/iapmesh/iapmesh/internal/action"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// roomWarnings says that the leader's own audit log takes no records.
func (t *Tracker) roomWarnings() []*iapmeshv1.Warning {
	text := ""
	switch refusal := t.PendingRefused(); {
	case refusal != nil:
		text = "actions are in force whose audit records wait in the replicated state: " + refusal.Error()
	case t.Admits(action.Apply) != nil:
		text = "the leader's audit spool takes no records, so it refuses all that grants access or reveals secrets"
	default:
		return nil
	}
	return []*iapmeshv1.Warning{{Kind: iapmeshv1.WarningKind_WARNING_KIND_AUDIT, Subject: t.NodeID, Text: text}}
}
