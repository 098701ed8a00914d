package health

import (
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// What a node's report may hold of its own warnings.
const (
	maxReported       = 32
	maxReportedOfKind = 16
	maxReportedText   = 400 // bytes
	maxReportedName   = 128 // bytes
)

// ForReport returns as much of a node's warnings as fits into its report. They have no command, because
// administrators copy commands, and a node may be stolen.
func ForReport(warnings []*iapmeshv1.Warning) (out []*iapmeshv1.Warning) {
	count := map[iapmeshv1.WarningKind]int{}
	for _, w := range warnings {
		count[w.GetKind()]++
		if w == nil || count[w.Kind] > maxReportedOfKind || len(out) == maxReported {
			continue
		}
		out = append(out, &iapmeshv1.Warning{Kind: w.Kind, Since: w.Since,
			Subject: phrase.Clip(w.Subject, maxReportedName), Text: phrase.Clip(w.Text, maxReportedText)})
	}
	return out
}
