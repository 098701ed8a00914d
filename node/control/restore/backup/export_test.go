package backup

import (
	"github.com/iapmesh/iapmesh/audit"
)

// Send exposes the method with which Restore streams a snapshot.
var Send = (*Restoring).send

// Selects reports whether Reported reads a record and takes it into account.
func (t AuditLog) Selects(r audit.Record) bool { return !r.Time.Before(t.searchFrom()) && t.lacks(r) }
