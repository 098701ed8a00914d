package changelog

import (
	"context"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxNamedResources limits the resources that one finding names.
const maxNamedResources = 5

// Handovers warns about the resources in a writer's files that Terraform or the Ingress controller manages,
// and about the resources that a Service takes over from another Service (docs/decisions/0139). stored is the
// current configuration.
//
// An unchanged resource is reported only until the writer has applied it. Only file applies get these
// findings, because Terraform adopts a resource only on request, and the console shows its own notes.
func Handovers(
	ctx context.Context, s Store, p Proposal, stored map[resource.Ref]resource.Document,
) (finding.List, error) {
	p = p.asApplier()
	unchanged := p.handoverCandidates()
	if len(unchanged) == 0 {
		return nil, nil
	}

	history, err := newWalk(ctx, s)
	if err != nil {
		return nil, err
	}

	tracker := newTracker(history.current, slices.Collect(maps.Keys(unchanged)))
	for w := range history.writes() {
		if seen := tracker.pending[w.ref]; seen != nil && unchanged[w.ref] && p.hasApplied(w, seen) {
			tracker.forget(w.ref)
		}
		tracker.add(w)
		if tracker.done() {
			break
		}
	}

	byText := map[string][]string{}
	for _, e := range history.current.Entries {
		ref := resource.Ref{Kind: e.Kind, Name: e.Name}
		if seen := tracker.resources[ref]; seen != nil {
			// A stored version keeps the Source with which it was first written, even if a file apply has since
			// recreated the resource. So rely on Source only if the leader that created the resource did not record
			// ApplyRequest.via.
			fromTerraform := !seen.modern && stored[ref].Source == confighistory.TerraformSource
			if text := p.handoverText(seen, e.Owner != "" || fromTerraform); text != "" {
				byText[text] = append(byText[text], ref.String())
			}
		}
	}

	var out finding.List
	for _, text := range slices.Sorted(maps.Keys(byText)) {
		out = append(out, handoverFinding(byText[text], text))
	}
	return out, ctx.Err()
}

// handoverCandidates returns the existing resources in the proposal's files, and whether each is unchanged.
func (p Proposal) handoverCandidates() map[resource.Ref]bool {
	if Via(p.Request) != confighistory.ViaFile {
		return nil
	}

	// An administrator's export includes other writers' resources, and does not take them over.
	isService := writer{by: p.By}.isService()
	unchanged := map[resource.Ref]bool{}
	for _, ch := range p.Changes {
		ref := resource.Ref{Kind: ch.Kind, Name: ch.Name}
		adopts := isService || p.Request.Exports[ref.String()] == ""
		if ch.Action == "update" || ch.Action == "unchanged" && adopts {
			unchanged[ref] = ch.Action == "unchanged"
		}
	}
	return unchanged
}

// hasApplied reports whether w is an earlier apply by the proposal's author, and the resource has not been
// written since by Terraform, the Ingress controller or, if the author is a Service, a Service's pipeline.
// later summarizes the writes after w.
func (p Proposal) hasApplied(w write, later *provenance) bool {
	isService := writer{by: p.By}.isService()
	isOwn := w.writer.appliesFiles() && w.writer.by == p.By || p.ReadOnly && isService && w.writer.isPipeline()
	return isOwn && !later.terraform && later.ingress == "" && (!isService || later.holder == "")
}

// handoverText returns the warning about a resource that another writer manages, or "" if there is no such
// writer.
func (p Proposal) handoverText(seen *provenance, ownedByTerraform bool) string {
	switch {
	case ownedByTerraform, seen.terraform:
		return "managed by Terraform. Applying files does not change that, so the next terraform apply may " +
			"revert your changes. Keep each resource either in the files or in Terraform"
	case seen.ingress != "":
		return "managed by the Ingress controller (" + seen.ingress + "). Applying files does not change that, " +
			"so the controller may revert your changes. Edit the Ingress instead, and leave its routes out of " +
			"the files"
	case seen.holder != "" && seen.holder != p.By && writer{by: p.By}.isService() && !p.ReadOnly:
		return p.By + " takes over from " + seen.holder + ". Keep each resource in one repository, or the two " +
			"pipelines will overwrite each other's changes"
	}
	return ""
}

func handoverFinding(refs []string, text string) *iapmeshv1.Finding {
	f := finding.New(diag.FindingHandover, phrase.Some(refs, maxNamedResources)+": "+text)
	for _, ref := range refs[:min(len(refs), maxNamedResources)] {
		f.Objects = append(f.Objects, finding.Object(ref))
	}
	f.Incomplete = len(refs) > maxNamedResources
	return f
}
