package auditfacts

import "github.com/iapmesh/iapmesh/audit"

// Kinds that only searches use. No record is stored with one of them.
const (
	KindEvent  audit.Kind = "event"  // a command, statement or other event within a request
	KindSearch audit.Kind = "search" // a search or export of the audit log
	KindChange audit.Kind = "change" // see Facts.Change
)

// FilterVersion is the QueryResponse.filter_version of this release. Version 3 added the action filter.
const FilterVersion = 3

// StoredKinds returns the kinds that stored records can have.
func StoredKinds() []audit.Kind {
	return []audit.Kind{
		audit.KindDecision, audit.KindOutcome, audit.KindSignIn, audit.KindSignOut, audit.KindGroups,
		audit.KindJoin, audit.KindRotation, audit.KindRevocation, audit.KindAdmin, audit.KindGap,
		audit.KindRefusals, audit.KindRun, audit.KindForged,
	}
}

// SearchKinds lists the kinds that a search can ask for.
func SearchKinds() []audit.Kind { return append(StoredKinds(), KindEvent, KindSearch, KindChange) }
