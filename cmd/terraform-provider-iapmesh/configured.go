package main

import (
	"context"
	"regexp"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	framework "github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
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
	if c.apply(ctx, req.Plan.Raw, nil, &resp.Diagnostics) {
		resp.State.Raw = req.Plan.Raw
	}
}

// Update implements resource.Resource.
func (c *configured) Update(
	ctx context.Context, req framework.UpdateRequest, resp *framework.UpdateResponse,
) {
	old, err := c.document(req.State.Raw)
	if err != nil {
		resp.Diagnostics.AddError("Cannot read the state of the "+c.kind, err.Error())
		return
	}
	if c.apply(ctx, req.Plan.Raw, old.Hash[:], &resp.Diagnostics) {
		resp.State.Raw = req.Plan.Raw
	}
}

// apply makes the resource what is planned, unless somebody has changed it since it had the hash base.
func (c *configured) apply(
	ctx context.Context, plan tftypes.Value, base []byte, diags *diag.Diagnostics,
) bool {
	doc, err := c.document(plan)
	if err != nil {
		diags.AddError("Invalid "+c.kind, err.Error())
		return false
	}
	ref := doc.Ref()
	var applied *iapmeshv1.ApplyResponse
	err = c.mesh.change(ctx, func() (err error) {
		applied, err = iapmeshv1.NewConfigServiceClient(c.mesh).Apply(ctx, &iapmeshv1.ApplyRequest{
			Resources: []*iapmeshv1.Resource{{Kind: ref.Kind, Name: ref.Name, Spec: doc.JSON, Source: doc.Source}},
			Base:      map[string][]byte{ref.String(): base},
		})
		return err
	})
	if fault.Is(err, fault.Conflict) {
		found, findErr := c.find(ctx, ref.Name)
		switch {
		case findErr == nil && resource.HashOf(ref, found.Spec) == doc.Hash:
			return true // by an earlier attempt, whose answer was lost
		case findErr == nil && base == nil:
			diags.AddError(ref.String()+" exists already",
				"Import it: terraform import ADDRESS "+ref.Name+"\nADDRESS is that of the resource in your files.")
			return false
		}
	}
	if err != nil {
		diags.AddError("Cannot apply "+ref.String(), err.Error())
		return false
	}
	// One for all: of warnings with the same summary, Terraform shows only the first.
	if texts := c.mesh.newWarnings(applied.GetWarnings()); len(texts) > 0 {
		diags.AddWarning("Warnings of the mesh after the change of "+ref.String(), strings.Join(texts, "\n\n"))
	}
	return true
}

func (c *configured) find(ctx context.Context, name string) (*iapmeshv1.Resource, error) {
	resp, err := iapmeshv1.NewConfigServiceClient(c.mesh).GetResources(ctx,
		&iapmeshv1.GetResourcesRequest{Kind: c.kind, Name: name})
	if err != nil {
		return nil, err
	}
	return resp.Resources[0], nil // otherwise it would be NotFound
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
	found, err := c.find(ctx, name)
	if err != nil {
		return now, err
	}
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
}

// Delete implements resource.Resource.
func (c *configured) Delete(
	ctx context.Context, req framework.DeleteRequest, resp *framework.DeleteResponse,
) {
	var name types.String
	resp.Diagnostics.Append(req.State.GetAttribute(ctx, path.Root("name"), &name)...)
	var deleted *iapmeshv1.DeleteResourceResponse
	err := c.mesh.change(ctx, func() (err error) {
		deleted, err = iapmeshv1.NewConfigServiceClient(c.mesh).DeleteResource(ctx,
			&iapmeshv1.DeleteResourceRequest{Kind: c.kind, Name: name.ValueString()})
		return err
	})
	if texts := deleted.GetWarnings(); len(texts) > 0 {
		resp.Diagnostics.AddWarning("Access may be wider without "+c.kind+"/"+name.ValueString(),
			strings.Join(texts, "\n\n"))
	}
	switch {
	case fault.Is(err, fault.Invalid): // Terraform deletes it before it changes what used it
		resp.Diagnostics.AddError(c.kind+"/"+name.ValueString()+" is still in use", err.Error()+"\n\n"+
			"Remove its use first and apply this; then remove the resource and apply again.")
	case err != nil && !fault.Is(err, fault.NotFound):
		resp.Diagnostics.AddError("Cannot delete "+c.kind+"/"+name.ValueString(), err.Error())
	}
}
