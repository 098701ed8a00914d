package configpages

import (
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag/sideeffect"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// splitWarnings separates the side effects of a change, which the preview shows first, from the warnings
// about the whole configuration. Lockouts come first among the side effects. An older leader sends warnings
// without findings.
func splitWarnings(r *web.Request, dryRun *iapmeshv1.ApplyResponse) (sideEffects []ui.Cell, rest []string) {
	var lockouts []ui.Cell
	shown := map[string]bool{}
	for _, f := range sideeffect.Filter(dryRun.Findings) {
		effect := ui.Cell{Text: r.HumanizeTimes(ui.Printable(f.Text))}
		if f.Revision != "" {
			effect.Link = ui.HistoryPath + "/" + f.Revision
		}
		if len(sideeffect.LockedRole.Names(f.Objects)) > 0 {
			effect.State = ui.Bad
			lockouts = append(lockouts, effect)
		} else {
			sideEffects = append(sideEffects, effect)
		}
		shown[f.Text] = true
	}

	rest = slices.DeleteFunc(slices.Clone(dryRun.Warnings), func(text string) bool { return shown[text] })
	return append(lockouts, sideEffects...), rest
}
