package main

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"google.golang.org/grpc"

	meshdiag "github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxEffects is the maximum number of access changes that a Terraform plan describes in detail in each of
// two lists: lost access, and access gained at addresses (host and path) that no route served before.
// Access gained at existing addresses is always described in full.
const maxEffects = 20

// configPreview is the leader's dry run of the planned change to an iapmesh_config.
type configPreview struct {
	p       *previewer
	change  configChange
	request *configRequest
}

// show adds the leader's refusal as an error, or the effects of the change as warnings.
func (v configPreview) show(ctx context.Context, diags *diag.Diagnostics) {
	docs, unchecked := v.checkable()
	v.publish(unchecked, diags)

	partial := len(unchecked) > 0 || v.change.input.incomplete
	if partial {
		v.change.checkLocally(unchecked, diags)
		defer v.warnOfUnknown(unchecked, diags)
	}
	if len(docs)+len(v.request.deleted) == 0 {
		return
	}

	resp, err := v.dryRun(ctx, docs)
	switch {
	case err == nil:
		v.showEffects(ctx, resp, partial, diags)
	case !v.p.mesh.isPlanning(): // the apply began during the dry run
	case !isRefusal(err):
		diags.AddWarning(uncheckedSummary, "The dry run of the documents failed: "+err.Error())
	case v.change.destroys || !v.isFinal(err, docs, partial):
		v.showPossibleRefusal(docs, partial, err, diags)
	default:
		diags.AddError("The leader rejects the documents", err.Error())
	}
}

// checkable splits the changed documents into those that a dry run can include and those that it cannot. A
// document is unchecked if it has unknown values or depends on an unchecked document that does not exist yet.
func (v configPreview) checkable() (docs []resource.Document, unchecked []resource.Ref) {
	for _, ref := range v.change.input.refs() {
		if !v.change.input.docs[ref].known() {
			unchecked = append(unchecked, ref)
		}
	}

	docs = slices.Clone(v.request.changed)
	for i := 0; i < len(unchecked); i++ {
		if v.request.now.has(unchecked[i]) {
			continue
		}
		docs = slices.DeleteFunc(docs, func(doc resource.Document) bool {
			depends := needs(doc, unchecked[i])
			if depends {
				unchecked = append(unchecked, doc.Ref())
			}
			return depends
		})
	}
	return docs, unchecked
}

// publish records the deleted and unchecked resources of this change, for the previews of the plan's other
// resources.
func (v configPreview) publish(unchecked []resource.Ref, diags *diag.Diagnostics) {
	for _, ref := range v.request.deleted {
		v.p.note(&v.p.deleted, ref, diags)
	}

	v.p.mu.Lock()
	defer v.p.mu.Unlock()
	for _, ref := range unchecked {
		put(&v.p.unknown, ref, true)
	}
	if v.change.input.incomplete {
		put(&v.p.unknown, resource.Ref{}, true)
	}
}

func (v configPreview) warnOfUnknown(unchecked []resource.Ref, diags *diag.Diagnostics) {
	what := "the documents as a whole, because a file, a list, a kind or a name is known only during the apply"
	if !v.change.input.incomplete {
		var refs []string
		for _, ref := range unchecked {
			refs = append(refs, ref.String())
		}
		what = phrase.Some(refs, maxListed) + ", because some values are known only during the apply"
	}
	diags.AddWarning("The leader cannot check all documents yet",
		"Not checked for errors or changes of access: "+what+". The apply is still atomic.")
}

// dryRun sends the documents to the leader as a dry run. If the leader rejects them, it retries together with
// the changes that other resources have planned. If a secret or a certificate is missing, it waits for other
// resources, which may provide it.
func (v configPreview) dryRun(
	ctx context.Context, docs []resource.Document,
) (*iapmeshv1.ApplyResponse, error) {
	req := deletionOf(v.request.deleted...)
	for _, doc := range docs {
		req.Resources = append(req.Resources, messageOf(doc))
	}

	resp, err := v.p.sendConfirmed(ctx, req)
	if len(v.p.withoutPlannedSecrets(missingSecrets(resp.GetFindings(), v.p.known))) > 0 ||
		slices.ContainsFunc(resp.GetFindings(), isUncoveredHost) {
		v.p.awaitOtherResources(ctx)
	}
	if !isRefusal(err) {
		return resp, err
	}

	v.p.awaitOtherResources(ctx)
	if !v.addOtherChanges(req) {
		return nil, err
	}
	if resp, combinedErr := v.p.sendConfirmed(ctx, req); combinedErr == nil {
		return resp, nil
	}
	return nil, err
}

// missingSecrets returns the findings about missing secrets that are not among the known warnings.
func missingSecrets(all finding.List, known []string) finding.List {
	return slices.DeleteFunc(slices.Clone(all), func(f *iapmeshv1.Finding) bool {
		return f.Code != meshdiag.FindingSecretMissing || slices.Contains(known, f.Text)
	})
}

// addOtherChanges adds the changes of the plan's other resources to a request, and reports whether there are
// any.
func (v configPreview) addOtherChanges(req *iapmeshv1.ApplyRequest) bool {
	before, planned := len(req.Resources)+len(req.Delete), v.p.plannedSoFar()
	v.p.mu.Lock()
	deleted := maps.Clone(v.p.deleted)
	v.p.mu.Unlock()

	for _, ref := range orderedRefs(planned) {
		if _, own := v.change.input.docs[ref]; !own {
			req.Resources = append(req.Resources, messageOf(planned[ref].after))
			req.Delete = append(req.Delete, planned[ref].deletes...)
		}
	}
	for _, ref := range orderedRefs(deleted) {
		_, own := v.change.input.docs[ref]
		if _, rewritten := planned[ref]; !own && !rewritten && !slices.Contains(v.request.deleted, ref) {
			req.Delete = append(req.Delete, ref.String())
		}
	}
	return len(req.Resources)+len(req.Delete) > before
}

// isFinal reports whether the apply is certain to be rejected, as the dry run was. While some values are
// unknown, the apply may still succeed, unless the rejected resource is a policy that depends on none of the
// unknown documents.
func (v configPreview) isFinal(refusal error, docs []resource.Document, partial bool) bool {
	// The dry run validated a stored certificate's current value, which this plan may replace.
	if len(meshdiag.Secret.Names(fault.InfoOf(refusal).Objects)) > 0 {
		return false
	}

	v.p.mu.Lock()
	unknown := maps.Clone(v.p.unknown)
	v.p.mu.Unlock()
	if len(unknown) == 0 && !partial {
		return true
	}

	for ref := range unknown {
		if ref.Name == "" {
			return false
		}
	}
	rejected := meshdiag.Policy.Names(fault.InfoOf(refusal).Objects)
	return slices.ContainsFunc(docs, func(doc resource.Document) bool {
		_, waits := v.p.unknownDependency(doc)
		return doc.Ref().Kind == "Policy" && slices.Contains(rejected, doc.Ref().Name) && !waits
	})
}

// showPossibleRefusal warns about a rejection that may be resolved by changes missing from the dry run.
func (v configPreview) showPossibleRefusal(
	docs []resource.Document, partial bool, refusal error, diags *diag.Diagnostics,
) {
	refs := make([]resource.Ref, len(docs))
	for i, doc := range docs {
		refs[i] = doc.Ref()
	}
	v.change.checkLocally(refs, diags)

	summary := "The leader may reject the change"
	if partial {
		summary = "The leader cannot check the other documents alone"
	}
	diags.AddWarning(summary, refusal.Error()+"\n\nThe apply fails and changes no document, unless values or "+
		"changes that are not known yet resolve this.")
}

// showEffects shows the new findings of a dry run, and who gains or loses access.
func (v configPreview) showEffects(
	ctx context.Context, resp *iapmeshv1.ApplyResponse, partial bool, diags *diag.Diagnostics,
) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	preview, err := (&access.Mesh{API: editorView{v.p.mesh}}).Preview(ctx, resp, 0)

	e := v.p.compiled.effectOf(resp.Changes)

	// Hide the harmless findings, and mark them as seen so that they are not reported after the apply either.
	shown := withoutHarmless(resp.Findings, preview)
	v.p.report.unseen(without(finding.Texts(resp.Findings), finding.Texts(shown)))

	f := v.p.classify(shown, e)
	if len(f.public) == 0 {
		v.change.warn(v.p, "Access may be wider after this change", f.wider, diags)
	} else if wider := v.p.report.unseen(f.wider); len(wider) > 0 {
		warnOfPublic(f.public, wider, diags)
	}
	v.change.warn(v.p, "Side effects of the change", f.sideEffects, diags)
	// Skip these warnings for a partial dry run. The unchecked documents may resolve them, for example by
	// adding the route that an unused forbid policy refers to.
	if !partial {
		v.change.warn(v.p, "The leader's dry run has warnings", f.warnings, diags)
	}

	if err != nil {
		diags.AddWarning(uncheckedSummary, "Not checked: who gains or loses access: "+err.Error())
		return
	}

	// The preview cannot evaluate some kinds, such as a TemporaryGroup. Creating or deleting one is routine.
	texts := describeAccess(preview, e)
	updates := slices.ContainsFunc(resp.Changes,
		func(ch *iapmeshv1.ResourceChange) bool { return ch.Action == "update" })
	if len(texts)+len(preview.NotProven) > 0 || updates && len(preview.Unjudged) > 0 {
		texts = append(texts, preview.Notes...)
	}
	v.change.warn(v.p, preview.Headline, texts, diags)
}

// withoutHarmless drops the findings about a deleted forbid or a newly public route if the preview proves
// that nobody gains access there, as after a rename. preview may be nil.
func withoutHarmless(all finding.List, preview *access.Preview) finding.List {
	if preview == nil || len(preview.NotProven) > 0 {
		return all
	}

	return slices.DeleteFunc(slices.Clone(all), func(f *iapmeshv1.Finding) bool {
		routes := meshdiag.Route.Names(f.Objects)
		gains := func(e access.Effect) bool { return f.Incomplete || slices.Contains(routes, e.Route) }
		return (f.Code == meshdiag.FindingForbidRemoved || f.Code == meshdiag.FindingRoutePublic) &&
			!slices.ContainsFunc(preview.Gains, gains) && !slices.ContainsFunc(preview.Unclear, gains)
	})
}

// describeAccess describes who gains and loses access. It starts with the gains at addresses (host and path)
// that a route already serves.
func describeAccess(preview *access.Preview, e effect) []string {
	var existing, fresh []access.Effect
	for _, gain := range preview.Gains {
		if e.isNewAddress(gain.Route) {
			fresh = append(fresh, gain)
		} else {
			existing = append(existing, gain)
		}
	}

	return slices.Concat(
		describeEffects("Who gains", existing, len(existing)),
		describeEffects("Who may gain or lose", preview.Unclear, len(preview.Unclear)),
		describeEffects("Who gains", fresh, maxEffects),
		describeEffects("Who loses", preview.Losses, maxEffects))
}

func describeEffects(title string, effects []access.Effect, limit int) (texts []string) {
	for _, e := range effects[:min(len(effects), limit)] {
		text := fmt.Sprintf("%s access to %s: %s\n  before: %s\n  after: %s", title, e.Route, e.Who(), e.Before,
			e.After)
		if e.Example != "" {
			text += "\n  for example: " + e.Example
		}
		texts = append(texts, text)
	}

	var others []string
	for _, e := range effects[len(texts):] {
		others = append(others, e.Route)
	}
	if others = slices.Compact(others); len(others) > 0 {
		texts = append(texts, fmt.Sprintf("%s access to other routes is not shown: %s", title,
			phrase.Some(others, maxListed)))
	}
	return texts
}

// editorView is a connection that returns empty results for the lists that zone editors may not read. An
// editor's preview then names the groups and services in the rules, but no users.
type editorView struct{ *mesh }

// Invoke implements grpc.ClientConnInterface.
func (v editorView) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	if err := v.mesh.Invoke(ctx, method, req, resp, opts...); !isDeniedToEditor(err) {
		return err
	}
	return nil
}
