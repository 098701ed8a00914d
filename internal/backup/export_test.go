package backup

import (
	"github.com/iapmesh/iapmesh/audit"
)

// Send is what Restore sends.
var Send = (*Restoring).send

// Selects reports whether Reported reads a record and takes it into account.
func (t AuditLog) Selects(r audit.Record) bool { return !r.Time.Before(t.searchFrom()) && t.lacks(r) }
