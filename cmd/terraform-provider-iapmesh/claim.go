package main

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	framework "github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// An import runs during a plan, which must not write to the mesh. So ImportState only sets
// ownership.Unclaimed, and the next apply stores the owner with an update.
// See docs/decisions/0138-terraform-claims-an-import-with-an-update.md.

// ownerToShare returns the resource's owner ID, for another Terraform address to share when it imports the
// resource. It returns "" if no Terraform state manages the resource.
func (s *stored) ownerToShare(ref resource.Ref) string {
	if owner := s.owners[ref.String()]; owner != restoredOwner {
		return owner
	}
	return ""
}

// planClaim forces Terraform to plan an update of an imported resource, and warns about the takeover.
func (c *configured) planClaim(
	ctx context.Context, req framework.ModifyPlanRequest, resp *framework.ModifyPlanResponse,
) {
	text := "The apply records Terraform as its manager. " + afterTakeover

	// Terraform calls the provider only if the plan differs from the state.
	if resp.Plan.Raw.Equal(req.State.Raw) {
		name, isComputed := c.attributeForClaim(req.Config.Raw)
		if !isComputed {
			allowUnknown(ctx)
		}

		plan := maps.Clone(attributes(resp.Plan.Raw))
		plan[name] = tftypes.NewValue(typeOf(c.schema.Attributes[name]), tftypes.UnknownValue)
		resp.Plan.Raw = tftypes.NewValue(resp.Plan.Raw.Type(), plan)
		text += "\n\nNo attribute changes. The plan shows " + name + " as known after apply only so that " +
			"Terraform runs this step."
	}

	if c.mesh.isPlanning() {
		ref := c.refOf(ctx, req.State, &resp.Diagnostics)
		c.mesh.plan.report.add(warning{about: ref, summary: "Terraform will take over " + ref.String(),
			texts: []string{text}, topic: "takeover"}, &resp.Diagnostics)
	}
}

// attributeForClaim selects the attribute that planClaim plans as unknown. It prefers a computed attribute
// that is not configured, because other resources are unlikely to use it and ignore_changes cannot hide it.
func (c *configured) attributeForClaim(config tftypes.Value) (name string, isComputed bool) {
	names := without(slices.Sorted(maps.Keys(c.schema.Attributes)), []string{"name"})
	for _, name := range slices.Concat([]string{"tags"}, names) {
		if a, ok := c.schema.Attributes[name]; ok && a.IsComputed() && attributes(config)[name].IsNull() {
			return name, true
		}
	}
	return names[0], false
}

const afterTakeover = "Remove the resource from any file that is applied with iapmesh apply, so that the " +
	"two do not overwrite each other. Once Terraform manages it, --prune and --prune-applied keep it."

func (m *mesh) warnOfTakeover(ref resource.Ref, diags *diag.Diagnostics) {
	m.report.add(warning{about: ref, summary: "Terraform now manages " + ref.String(),
		texts: []string{afterTakeover}}, diags)
}

// claimIfUnowned adds an owner to an update if neither the state nor the mesh has one. This covers new
// imports and states written by earlier releases. For those older states, the provider must not plan an
// update just to add an owner.
func (m *mesh) claimIfUnowned(c change, now *stored, req *iapmeshv1.ApplyRequest, out *outcome) {
	ref := c.after.Ref()
	if c.owner != "" || c.takesName() {
		return
	}

	switch owner := now.ownerToShare(ref); {
	case owner == "":
		out.owner = cmp.Or(out.owner, m.run.newOwner())
		req.Owners[ref.String()] = out.owner
	case c.imported: // another state claimed it since the import, or the response to our claim was lost
		out.owner = owner
	}
}
