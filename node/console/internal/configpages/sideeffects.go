package configpages

import (
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/confirm"
	"github.com/iapmesh/iapmesh/internal/diag/sideeffect"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// splitWarnings separates the side effects of a change, which the preview shows first, from the warnings
// about the whole configuration. Lockouts come first among the side effects.
func splitWarnings(r *web.Request, dryRun *iapmeshv1.ApplyResponse) (sideEffects []ui.Cell, rest []string) {
	var lockouts []ui.Cell
	shown := map[string]bool{}
	for _, f := range confirm.Missing(dryRun.Findings) {
		shown[f.Text] = true // see refusalsOf
	}
	for _, f := range sideeffect.Filter(dryRun.Findings) {
		if f.Confirmation != "" {
			continue
		}

		effect := findingCell(r, f)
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

func findingCell(r *web.Request, f *iapmeshv1.Finding) ui.Cell {
	cell := ui.Cell{Text: r.HumanizeTimes(escape.Lines(f.Text))}
	if f.Revision != "" {
		cell.Link = ui.HistoryPath + "/" + f.Revision
	}
	return cell
}

// confirmation is a checkbox that adds Value to ApplyRequest.confirm.
type confirmation struct{ Value, Label string }

// refusalsOf returns the findings for which the leader refuses a change, and the checkboxes that confirm
// them.
func refusalsOf(r *web.Request, dryRun *iapmeshv1.ApplyResponse) (refusals []ui.Cell, boxes []confirmation) {
	missing := confirm.Missing(dryRun.Findings)
	for _, f := range missing {
		refusals = append(refusals, findingCell(r, f))
	}

	values := confirm.Values(missing)
	for _, revision := range diag.Revision.Names(values) {
		boxes = append(boxes, confirmation{diag.Revision.Ref(revision), "Revert revision " + revision})
	}
	for _, route := range diag.Route.Names(values) {
		boxes = append(boxes, confirmation{diag.Route.Ref(route),
			"Make protected paths of route " + route + " public"})
	}
	return refusals, boxes
}
