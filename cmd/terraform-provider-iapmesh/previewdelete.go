package main

import (
	"context"
	"slices"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/diag/sideeffect"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const removeReferencesFirst = "Remove the references to it and apply; then remove the resource and apply " +
	"again."

// showDeletion previews the deletion of a resource. owner is the owner ID from the Terraform state. It
// returns the value of ownership.Outlives.
func (p *previewer) showDeletion(
	ctx context.Context, ref resource.Ref, owner string, diags *diag.Diagnostics,
) (outlives []string) {
	if !p.ready(ctx, ref, diags) || !p.now.belongsTo(ref, owner) {
		return nil
	}
	p.note(&p.deleted, ref, diags)

	f := p.dryRun(ctx, deletionOf(ref))
	outlives = p.showExposure(ctx, ref, f, diags)
	if outlives != nil { // the deletion takes effect only after the deletion of these routes
		refs := []resource.Ref{ref}
		for _, name := range outlives {
			refs = append(refs, resource.Ref{Kind: "Route", Name: name})
		}
		f = p.dryRun(ctx, deletionOf(p.now.withUsers(refs...)...))
	}

	f.unconfirmed = nil // showExposure has dealt with them
	p.showDeletionEffects(ctx, ref, f, diags)
	return outlives
}

// showDeletionEffects shows how a deletion widens access, and its side effects. f is the result of its dry
// run.
func (p *previewer) showDeletionEffects(
	ctx context.Context, ref resource.Ref, f findings, diags *diag.Diagnostics,
) {
	if ref.Kind == "Policy" && len(f.wider) > 0 {
		p.awaitOtherResources(ctx)
		if routes := p.deletedRoutesOf(ref); len(routes) > 0 {
			f = p.dryRun(ctx, deletionOf(p.now.withUsers(append(routes, ref)...)...))
			f.unconfirmed = nil
		}
	}

	// Terraform may plan the deletion of the resource's dependents later, so only a dependent that stays is a
	// problem.
	if f.refusal != nil {
		if effects, ok := p.sideEffectsWithUsers(ctx, ref); ok {
			p.note(&p.inUse, ref, diags)
			f = p.routeDeletionWithUsers(ref)
			f.sideEffects = effects
		}
	}

	wider := p.show(ref, f, diags)
	if len(wider) == 0 {
		return
	}

	if ref.Kind == "Policy" {
		wider = append(wider, "This does not affect routes that the same apply deletes first.")
		if p.postpone(ref, wider) {
			return
		}
	}
	p.mesh.warnOfDeletion(ref, append(wider, useMoved), diags)
}

// sideEffectsWithUsers runs a dry run that deletes a resource together with its dependents. It returns the
// side effects that concern the resource itself, and whether the dry run succeeded. The dependents' side
// effects are omitted, because the plan may edit the dependents rather than delete them.
func (p *previewer) sideEffectsWithUsers(ctx context.Context, ref resource.Ref) (texts []string, ok bool) {
	resp, err := p.send(ctx, deletionOf(p.now.withUsers(ref)...))
	for _, f := range sideeffect.Filter(resp.GetFindings()) {
		if slices.Contains(f.Objects, finding.Object(ref.String())) {
			texts = append(texts, f.Text)
		}
	}
	return texts, err == nil
}

// postponedWarning is a warning about a deleted policy that applies only if one of the policy's routes
// remains.
type postponedWarning struct {
	policy resource.Ref
	routes []resource.Ref
	texts  []string
}

// postpone holds back the warning about a zone's deleted policy, and reports whether it did. Routes that
// depend on the policy are planned after it, and may be deleted too. The warning is held back only if all
// those routes are in the policy's Terraform state, because this plan never sees other routes.
func (p *previewer) postpone(policy resource.Ref, texts []string) bool {
	config := p.compiled.config
	if config == nil {
		return false
	}
	doc, _ := p.now.document(policy)

	p.mu.Lock()
	defer p.mu.Unlock()

	var routes []resource.Ref
	for _, route := range p.now.docs {
		ref := route.Ref()
		if ref.Kind != "Route" || !slices.Contains(forbidsOn(config, ref.Name), policy.Name) {
			continue
		}

		sameState := fromSameRun(p.now.owners[policy.String()], p.now.owners[ref.String()])
		if !sameState || p.remaining[ref] || !coversZoneOf(doc, route) || refersTo(doc, ref) {
			return false
		}
		routes = append(routes, ref)
	}

	p.postponed = append(p.postponed, postponedWarning{policy, routes, texts})
	return len(routes) > 0
}

// noteRemaining records that the plan does not delete a resource, and shows the postponed warnings that
// depend on the resource.
func (p *previewer) noteRemaining(ref resource.Ref, diags *diag.Diagnostics) {
	p.mu.Lock()
	defer p.mu.Unlock()
	put(&p.remaining, ref, true)

	for _, refusal := range p.expectedGone[ref] {
		diags.AddError("This plan would make a protected path public", refusal.Error())
	}
	delete(p.expectedGone, ref)

	for i, w := range p.postponed {
		if slices.Contains(w.routes, ref) {
			p.mesh.warnOfDeletion(w.policy, append(w.texts, useMoved), diags)
			p.postponed[i].routes = nil
		}
	}
}

// noteKept records that a resource of the state stays in the mesh under the same name.
func (p *previewer) noteKept(ref resource.Ref, diags *diag.Diagnostics) {
	p.noteRemaining(ref, diags)
	p.note(&p.kept, ref, diags)
}

// handsOver reports whether a resource that the plan deletes is still in use, and is adopted by another
// Terraform address in the same plan. Such a deletion must not fail, because Terraform may not start the
// adoption until the deletion has finished.
func (p *previewer) handsOver(ctx context.Context, ref resource.Ref) bool {
	if p.load(ctx) != nil || !p.now.isReferenced(ref) {
		return false
	}

	// Terraform plans each kind of resource after the kinds that it depends on, so wait afresh for each kind.
	// That is unnecessary if the plan contains only deletions.
	p.mu.Lock()
	if !p.awaitedKinds[ref.Kind] && len(p.kept)+len(p.planned) > 0 {
		put(&p.awaitedKinds, ref.Kind, true)
		p.waitUntil = time.Time{}
	}
	p.mu.Unlock()
	p.awaitOtherResources(ctx)

	c, planned := p.plannedSoFar()[ref]
	return planned && c.takesName() && p.now.hasIdentical(c.after)
}

// routeDeletionWithUsers reports how access widens when a route and its policies are deleted and its requests
// go to other routes. Deleting any other kind of resource has no effect once its dependents are gone.
func (p *previewer) routeDeletionWithUsers(ref resource.Ref) (f findings) {
	if ref.Kind != "Route" {
		return findings{}
	}

	// The plan may edit the policies rather than delete them. Leave them out of both configurations, so that
	// the comparison shows only the effect of deleting the route.
	var changes []*iapmeshv1.ResourceChange
	for _, gone := range p.now.withUsers(ref) {
		changes = append(changes, &iapmeshv1.ResourceChange{Kind: gone.Kind, Name: gone.Name})
	}
	doc, _ := p.now.document(ref)
	changes[0].Before = doc.JSON

	if e := p.compiled.effectOf(changes); e.after != nil {
		f.public, f.wider = widenings(e.after.Widenings(e.before))
	}
	return f
}

func deletionOf(refs ...resource.Ref) *iapmeshv1.ApplyRequest {
	req := new(iapmeshv1.ApplyRequest)
	for _, ref := range refs {
		req.Delete = append(req.Delete, ref.String())
	}
	return req
}

// withUsers appends to refs the Terraform-managed resources that depend on them, directly or indirectly.
func (s *stored) withUsers(refs ...resource.Ref) []resource.Ref {
	for i := 0; i < len(refs); i++ {
		for _, doc := range s.docs {
			if s.isFromTerraform(doc) && needs(doc, refs[i]) && !slices.Contains(refs, doc.Ref()) {
				refs = append(refs, doc.Ref())
			}
		}
	}
	return refs
}

// deletedRoutesOf returns the routes that a forbid policy applies to and that the plan deletes. It omits the
// routes that the policy refers to by name, because those are always deleted after the policy.
func (p *previewer) deletedRoutesOf(policy resource.Ref) (routes []resource.Ref) {
	doc, _ := p.now.document(policy)

	p.mu.Lock()
	defer p.mu.Unlock()
	for ref := range p.deleted {
		if ref.Kind == "Route" && !refersTo(doc, ref) &&
			slices.Contains(forbidsOn(p.compiled.config, ref.Name), policy.Name) {
			routes = append(routes, ref)
		}
	}
	return routes
}

// note adds a resource to set, which is p.kept, p.deleted or p.inUse. It warns if the sets then conflict, for
// example if one Terraform address deletes a resource that another keeps. Terraform may plan the two
// conflicting resources in either order.
func (p *previewer) note(set *map[resource.Ref]bool, ref resource.Ref, diags *diag.Diagnostics) {
	p.mu.Lock()
	defer p.mu.Unlock()
	put(set, ref, true)

	// An import at a new address writes nothing to the mesh, so it cannot take over the ownership.
	if p.kept[ref] && p.deleted[ref] {
		diags.AddWarning("This plan deletes "+ref.String()+", although another address keeps it",
			"The resource will be missing until the next apply. "+useMoved+" Otherwise, give the old address a "+
				"removed block with destroy = false.")
	}

	for used := range p.inUse {
		if _, handedOver := p.planned[used]; handedOver {
			continue
		}

		for _, doc := range p.now.docs {
			if user := doc.Ref(); (ref == used || ref == user) && p.kept[user] && needs(doc, used) {
				diags.AddWarning("The leader would reject the deletion of "+used.String(), user.String()+
					" uses it, and without create_before_destroy, Terraform deletes before it updates. "+
					removeReferencesFirst)
				delete(p.inUse, used)
				break
			}
		}
	}
}
