package main

import (
	"context"
	"errors"
	"regexp"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	framework "github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// inMesh is the part of each resource that gets the mesh from the provider.
type inMesh struct{ mesh *mesh }

// Configure implements resource.ResourceWithConfigure.
func (r *inMesh) Configure(
	_ context.Context, req framework.ConfigureRequest, _ *framework.ConfigureResponse,
) {
	r.mesh, _ = req.ProviderData.(*mesh)
}

// configured is a resource of mesh.yaml, of any kind.
type configured struct {
	inMesh
	kind     string
	full     schema.Schema // with the types of nested attributes
	fullType tftypes.Type  // of full
	schema   schema.Schema // for Terraform: nested attributes are dynamic
}

func newConfigured(kind string) *configured {
	full := schemaOf(kind)
	return &configured{kind: kind, full: full, fullType: full.Type().TerraformType(context.Background()),
		schema: withDynamic(full)}
}

var capital = regexp.MustCompile(`[a-z][A-Z]`)

// Metadata implements resource.Resource.
func (c *configured) Metadata(
	_ context.Context, req framework.MetadataRequest, resp *framework.MetadataResponse,
) {
	resp.TypeName = req.ProviderTypeName + "_" + strings.ToLower(capital.ReplaceAllStringFunc(c.kind,
		func(s string) string { return s[:1] + "_" + s[1:] }))
}

// Schema implements resource.Resource.
func (c *configured) Schema(_ context.Context, _ framework.SchemaRequest, resp *framework.SchemaResponse) {
	resp.Schema = c.schema
}

// UpgradeState reads the state of version 0, in which nested attributes had types. They keep them until they
// change, so that no output changes.
func (c *configured) UpgradeState(context.Context) map[int64]framework.StateUpgrader {
	return map[int64]framework.StateUpgrader{0: {PriorSchema: &c.full,
		StateUpgrader: func(
			_ context.Context, req framework.UpgradeStateRequest, resp *framework.UpgradeStateResponse,
		) {
			resp.State.Raw = c.stateOf(req.State.Raw, req.State.Raw)
		}}}
}

// document reads a plan or a state that is fully known.
func (c *configured) document(v tftypes.Value) (resource.Document, error) {
	typed, problems := c.typed(v)
	if len(problems) > 0 {
		return resource.Document{}, fault.New(fault.Invalid, "%s", strings.Join(problems, "\n"))
	}
	return documentOf(c.kind, typed)
}

func (c *configured) spelling(v tftypes.Value) (spelling, error) {
	v, _ = c.typed(v)
	doc, err := documentOf(c.kind, v)
	if err != nil {
		return spelling{}, err
	}
	meaning, err := decode(doc.JSON)
	return spelling{v, meaning}, err
}

// Create implements resource.Resource.
func (c *configured) Create(
	ctx context.Context, req framework.CreateRequest, resp *framework.CreateResponse,
) {
	if owner, ok := c.apply(ctx, change{}, req.Plan.Raw, &resp.Diagnostics); ok {
		resp.State.Raw = req.Plan.Raw
		ownership{Owner: owner}.save(ctx, resp.Private, &resp.Diagnostics)
	}
}

// Update implements resource.Resource. It also renames.
func (c *configured) Update(
	ctx context.Context, req framework.UpdateRequest, resp *framework.UpdateResponse,
) {
	old, err := c.document(req.State.Raw)
	if err != nil {
		resp.Diagnostics.AddError("Cannot read the state of the "+c.kind, err.Error())
		return
	}

	from := change{before: old, owner: loadOwnership(ctx, req.Private, &resp.Diagnostics).Owner}
	if owner, ok := c.apply(ctx, from, req.Plan.Raw, &resp.Diagnostics); ok {
		resp.State.Raw = req.Plan.Raw
		ownership{Owner: owner}.save(ctx, resp.Private, &resp.Diagnostics)
	}
}

// apply completes a change with the plan and makes it. It returns the owner that the state must keep.
func (c *configured) apply(
	ctx context.Context, ch change, plan tftypes.Value, diags *diag.Diagnostics,
) (owner string, ok bool) {
	var err error
	if ch.after, err = c.document(plan); err != nil {
		diags.AddError("Invalid "+c.kind, err.Error())
		return "", false
	}

	ref := ch.after.Ref()
	out, err := c.mesh.write(ctx, ch)
	switch {
	case err == nil:
	case ch.renames():
		diags.AddError("Cannot rename "+ch.before.Ref().String()+" to "+ref.Name, err.Error())
		return "", false
	case errors.Is(err, errExists):
		diags.AddError(ref.String()+" already exists", "Import it: terraform import ADDRESS "+ref.Name+
			"\nReplace ADDRESS with the resource's address in your Terraform files. "+useMoved)
		return "", false
	default:
		diags.AddError("Cannot apply "+ref.String(), err.Error())
		return "", false
	}

	if ch.takesName() && !out.TracksOwners {
		warnOfOldLeader(diags)
	}
	if ch.renames() && !out.deleted() && !out.adopted {
		diags.AddWarning("The rename did not delete "+ch.before.Ref().String(),
			"It was already gone, or another Terraform resource has adopted it.")
	}
	// One for all: of warnings with the same summary, Terraform shows only the first.
	if texts := c.mesh.newWarnings(out.Warnings); len(texts) > 0 {
		diags.AddWarning("The mesh reported warnings after changing "+ref.String(), strings.Join(texts, "\n\n"))
	}
	return out.owner, true
}

// Read implements resource.Resource.
func (c *configured) Read(ctx context.Context, req framework.ReadRequest, resp *framework.ReadResponse) {
	var name types.String
	resp.Diagnostics.Append(req.State.GetAttribute(ctx, path.Root("name"), &name)...)
	now, err := c.read(ctx, name.ValueString())
	if fault.Is(err, fault.NotFound) {
		resp.State.RemoveResource(ctx)
		return
	}
	if err == nil {
		if old, unreadable := c.spelling(req.State.Raw); unreadable == nil { // else it is of another version
			now.value, err = now.like(old)
		}
	}
	if err != nil {
		resp.Diagnostics.AddError("Cannot read "+c.kind+"/"+name.ValueString(), err.Error())
		return
	}
	resp.State.Raw = c.stateOf(now.value, req.State.Raw)
}

// read asks the mesh for the resource.
func (c *configured) read(ctx context.Context, name string) (now spelling, err error) {
	resp, err := iapmeshv1.NewConfigServiceClient(c.mesh).GetResources(ctx,
		&iapmeshv1.GetResourcesRequest{Kind: c.kind, Name: name})
	if err != nil {
		return now, err
	}

	found := resp.Resources[0] // otherwise it would be NotFound
	if now.meaning, err = decode(found.Spec); err != nil {
		return now, err
	}
	now.value, err = valueOf(c.fullType, now.meaning)
	return now, err
}

// ImportState implements resource.ResourceWithImportState. The id is the name.
func (c *configured) ImportState(
	ctx context.Context, req framework.ImportStateRequest, resp *framework.ImportStateResponse,
) {
	now, err := c.read(ctx, req.ID)
	if err == nil {
		now.value, err = withEmpty(now.value)
	}
	if err != nil {
		resp.Diagnostics.AddError("Cannot import "+c.kind+"/"+req.ID, err.Error())
		return
	}
	resp.State.Raw = c.stateOf(now.value, tftypes.Value{})

	// An import runs during the plan and must not write, so it shares the owner that the resource has.
	ref := resource.Ref{Kind: c.kind, Name: req.ID}
	found, err := c.mesh.fetch(ctx, ref)
	if err != nil {
		resp.Diagnostics.AddError("Cannot import "+ref.String(), err.Error())
		return
	}
	ownership{Owner: found.owners[ref.String()]}.save(ctx, resp.Private, &resp.Diagnostics)
}

// Delete implements resource.Resource.
func (c *configured) Delete(
	ctx context.Context, req framework.DeleteRequest, resp *framework.DeleteResponse,
) {
	ref := c.refOf(ctx, req.State, &resp.Diagnostics)
	as := loadOwnership(ctx, req.Private, &resp.Diagnostics)
	if resp.Diagnostics.HasError() {
		return
	}

	deleted, err := c.mesh.remove(ctx, ref, as)
	if texts := deleted.GetWarnings(); len(texts) > 0 {
		resp.Diagnostics.AddWarning("Access may be wider without "+ref.String(), strings.Join(texts, "\n\n"))
	}
	switch {
	case deleted.GetKept():
		resp.Diagnostics.AddWarning(ref.String()+" stays in the mesh", "Another Terraform resource has adopted "+
			"it, so it is only removed from this state. To delete it anyway, run: iapmesh delete "+
			strings.ToLower(ref.Kind)+" "+ref.Name)
	case fault.Is(err, fault.Invalid): // Terraform deletes it before it changes what used it
		resp.Diagnostics.AddError(ref.String()+" is still in use", err.Error()+"\n\nRemove the references to "+
			"it and apply; then remove the resource and apply again.")
	case err != nil && !fault.Is(err, fault.NotFound):
		resp.Diagnostics.AddError("Cannot delete "+ref.String(), err.Error())
	}
}

// refOf names the resource of a state.
func (c *configured) refOf(ctx context.Context, state tfsdk.State, diags *diag.Diagnostics) resource.Ref {
	var name types.String
	diags.Append(state.GetAttribute(ctx, path.Root("name"), &name)...)
	return resource.Ref{Kind: c.kind, Name: name.ValueString()}
}
