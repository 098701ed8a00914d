package health

import (
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Limits on the audit exports listed in an aggregator's report.
const (
	maxExports     = 32
	maxExportError = 300 // bytes
)

// LimitExports shortens an aggregator's list of exports so that it fits into a report. The list may be nil.
func LimitExports(list *iapmeshv1.AuditExports) {
	if len(list.GetExports()) > maxExports {
		list.Exports, list.Incomplete = list.Exports[:maxExports], true
	}

	for _, e := range list.GetExports() {
		e.Name, e.Error = phrase.Clip(e.Name, names.Max), phrase.Clip(e.Error, maxExportError)
	}
}
