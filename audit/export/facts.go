package export

import (
	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
)

// factsOf returns the facts that every export format reports about a record. The claims of a forged record
// are omitted.
func factsOf(r *audit.Record) auditfacts.Facts {
	if r.Kind == audit.KindForged {
		return auditfacts.Facts{Action: string(r.Kind)}
	}
	return auditfacts.Of(r)
}

// severity indicates how much attention a record needs. The values are OCSF's severity_id. Syslog and OTLP
// send everything above severityInformational as a warning.
type severity int

const (
	severityInformational severity = iota + 1
	severityLow
	severityMedium
	severityHigh
)

func severityOf(kind audit.Kind, result auditfacts.Result) severity {
	switch {
	case kind == audit.KindForged:
		return severityHigh
	case kind == audit.KindGap:
		return severityMedium
	case result == auditfacts.Refused:
		return severityLow
	}
	return severityInformational
}
