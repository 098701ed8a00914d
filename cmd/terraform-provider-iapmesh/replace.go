package main

import (
	"context"
	"fmt"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
)

// A new name is normally an update. This file decides when Terraform must replace the resource instead.

// mayReplace reports whether a rename may be planned as a replacement, which requires that this Terraform
// address owns the old resource. Terraform plans again during the apply and rejects a different action, so
// the result must not depend on what the apply has already changed.
func (p *previewer) mayReplace(ctx context.Context, c change) bool {
	return p.load(ctx) == nil && p.mesh.isPlanning() && p.now.belongsTo(c.before.Ref(), c.owner)
}

// blocksDeletion reports whether a renamed resource depends on a resource that the plan deletes. This can
// happen when resources created with count refer to resources created with for_each. The renamed resource
// must then be replaced, because Terraform would delay an update until after that deletion.
func (p *previewer) blocksDeletion(ctx context.Context, c change, diags *diag.Diagnostics) bool {
	if !p.mayReplace(ctx, c) || !p.usesDeleted(c.before) {
		return false
	}

	p.showDeletion(ctx, c.before.Ref(), c.owner, diags)
	return true
}

// usesDeleted reports whether a document refers to a resource or secret that this plan deletes and no other
// address takes over.
func (p *previewer) usesDeleted(doc resource.Document) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	for ref := range p.deleted {
		if _, handedOver := p.planned[ref]; !handedOver && !p.unknown[ref] && refersTo(doc, ref) {
			return true
		}
	}

	secrets := map[string]bool{}
	for ref, name := range p.deletedSecrets {
		if !p.kept[ref] {
			secrets[name] = true
		}
	}

	renamed, err := withSecretsRenamed(messageOf(doc), secrets)
	return err == nil && renamed.Hash != doc.Hash
}

// mustReplaceRoute reports whether Terraform must replace a route rather than update it, when the route gets
// both a new name and a new address and so is a different application. Terraform deletes a replaced route
// before it changes the policies that the route depends on. An updated route would instead keep serving after
// its forbid policy is gone. c.after is zero if the plan has unknown values.
func (p *previewer) mustReplaceRoute(
	ctx context.Context, c change, to resource.Ref, diags *diag.Diagnostics,
) bool {
	old := c.before.Ref()
	if !p.mayReplace(ctx, c) {
		return false
	}

	// Also replace the route if a different route still has the new name, as can happen in a list created with
	// count. That route cannot be adopted, but deleting the old routes first frees their names.
	occupied := p.now.has(to) && (c.after.Spec == nil || !p.now.hasIdentical(c.after))
	if !occupied && len(forbidsOn(p.compiled.config, old.Name)) == 0 {
		return false
	}
	if _, err := p.send(ctx, deletionOf(old)); err != nil || !p.mesh.isPlanning() { // the route is in use
		return false
	}

	p.showDeletion(ctx, old, c.owner, diags)
	return true
}

// mustReplace reports whether a rename can neither update the references to the old name nor keep that name
// temporarily. Terraform then replaces the resource, which works with create_before_destroy. Without that
// option, the leader rejects the deletion and nothing changes.
func (p *previewer) mustReplace(ctx context.Context, c change, diags *diag.Diagnostics) bool {
	if !p.mayReplace(ctx, c) || p.now.has(c.after.Ref()) {
		return false
	}
	old := c.before.Ref()
	_, obstacle := c.followers(p.now)
	if obstacle == "" {
		return false
	}

	// Never replace a route here: the old and the new route may have the same address, and then cannot exist at
	// the same time.
	replace := false
	if old.Kind != "Route" && !c.mayKeepOldName(p.now, new(ledger)) {
		_, err := p.send(ctx, deletionOf(old))
		replace = fault.Is(err, fault.Invalid)
	}

	text := obstacle + ". Rules apply to the new name only after they have been updated."
	if replace {
		text += " Terraform replaces the resource instead, which fails without create_before_destroy."
	}
	p.report.add(warning{about: old, texts: []string{text}, topic: fmt.Sprint("references ", replace),
		summary: "The rename of " + old.String() + " does not update the references to it"}, diags)
	return replace
}
