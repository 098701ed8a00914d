package health

import (
	"cmp"

	"github.com/iapmesh/iapmesh/internal/diag/warn"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Limits on the warnings that a node includes in its report.
const (
	MaxReported       = 32 // warnings of all kinds
	maxReportedOfKind = 16
	maxReportedText   = 400 // bytes
	maxReportedName   = 128 // bytes
)

// ForReport returns copies of as many of a node's warnings as fit into its report. If it omits a warning, it
// marks the other warnings with that code as incomplete. It drops suggested commands, because administrators
// would run them and the node may be compromised. [warn.LimitReport] limits the objects once the report is
// assembled.
func ForReport(warnings []*iapmeshv1.Warning) (out []*iapmeshv1.Warning) {
	count, omitted := map[iapmeshv1.WarningKind]int{}, map[string]bool{}
	for _, w := range warnings {
		code := phrase.Clip(cmp.Or(w.GetCode(), warn.DefaultCode(w.GetKind())), maxReportedName)
		count[w.GetKind()]++
		if w == nil || count[w.Kind] > maxReportedOfKind || len(out) == MaxReported {
			omitted[code] = true
			continue
		}
		out = append(out, &iapmeshv1.Warning{Kind: w.Kind, Since: w.Since,
			Code: code, Objects: w.Objects, Incomplete: w.Incomplete,
			Subject: phrase.Clip(w.Subject, maxReportedName), Text: phrase.Clip(w.Text, maxReportedText)})
	}

	for _, w := range out {
		w.Incomplete = w.Incomplete || omitted[w.Code]
	}
	return out
}
