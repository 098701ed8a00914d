package main

import (
	"context"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	framework "github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// secret is a secret that the configuration refers to by name. Nobody can read its value back.
type secret struct{ mesh *mesh }

type secretModel struct {
	Name    types.String `tfsdk:"name"`
	Value   types.String `tfsdk:"value_wo"`
	Version types.Int64  `tfsdk:"value_wo_version"`
}

// Metadata implements resource.Resource.
func (*secret) Metadata(_ context.Context, req framework.MetadataRequest, resp *framework.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_secret"
}

// Schema implements resource.Resource.
func (*secret) Schema(_ context.Context, _ framework.SchemaRequest, resp *framework.SchemaResponse) {
	resp.Schema = schema.Schema{
		MarkdownDescription: "A secret that the configuration refers to by name, such as the client secret of an " +
			"identity provider. Its value is never in the state or in a plan, and nobody can read it back from the " +
			"mesh.",
		Attributes: map[string]schema.Attribute{
			"name": schema.StringAttribute{Required: true, MarkdownDescription: "By which other resources refer to it",
				PlanModifiers: []planmodifier.String{stringplanmodifier.RequiresReplace()}},
			"value_wo": schema.StringAttribute{Required: true, WriteOnly: true, Sensitive: true,
				MarkdownDescription: "The value, at most 64 KiB. Take it from an ephemeral resource or an ephemeral " +
					"variable"},
			"value_wo_version": schema.Int64Attribute{Required: true,
				MarkdownDescription: "Raise it to set the value again. Start with 1, which an import assumes"},
		},
	}
}

// Configure implements resource.ResourceWithConfigure.
func (s *secret) Configure(
	_ context.Context, req framework.ConfigureRequest, _ *framework.ConfigureResponse,
) {
	s.mesh, _ = req.ProviderData.(*mesh)
}

// Create implements resource.Resource. It replaces a secret that is there: it can be an earlier attempt's.
func (s *secret) Create(ctx context.Context, req framework.CreateRequest, resp *framework.CreateResponse) {
	s.set(ctx, req.Config, &resp.State, &resp.Diagnostics)
}

// Update implements resource.Resource.
func (s *secret) Update(ctx context.Context, req framework.UpdateRequest, resp *framework.UpdateResponse) {
	s.set(ctx, req.Config, &resp.State, &resp.Diagnostics)
}

func (s *secret) set(ctx context.Context, config tfsdk.Config, to *tfsdk.State, diags *diag.Diagnostics) {
	var m secretModel
	diags.Append(config.Get(ctx, &m)...)
	if diags.HasError() {
		return
	}
	err := s.mesh.change(ctx, func() error {
		_, err := iapmeshv1.NewConfigServiceClient(s.mesh).SetSecret(ctx,
			&iapmeshv1.SetSecretRequest{Name: m.Name.ValueString(), Value: []byte(m.Value.ValueString())})
		return err
	})
	if err != nil {
		diags.AddError("Cannot set secret "+m.Name.ValueString(), err.Error())
		return
	}
	m.Value = types.StringNull()
	diags.Append(to.Set(ctx, &m)...)
}

// Read implements resource.Resource.
func (s *secret) Read(ctx context.Context, req framework.ReadRequest, resp *framework.ReadResponse) {
	var name types.String
	resp.Diagnostics.Append(req.State.GetAttribute(ctx, path.Root("name"), &name)...)
	groups, err := iapmeshv1.NewInternalKeyServiceClient(s.mesh).ListRecipientGroups(ctx,
		&iapmeshv1.ListRecipientGroupsRequest{})
	if err != nil {
		resp.Diagnostics.AddError("Cannot look for secret "+name.ValueString(), err.Error())
		return
	}
	if !slices.ContainsFunc(groups.RecipientGroups, func(g *iapmeshv1.RecipientGroupStatus) bool {
		return g.Name == keyring.GroupProxies && slices.Contains(g.Secrets, keyring.UserSecret(name.ValueString()))
	}) {
		resp.State.RemoveResource(ctx)
	}
}

// Delete implements resource.Resource.
func (s *secret) Delete(ctx context.Context, req framework.DeleteRequest, resp *framework.DeleteResponse) {
	var name types.String
	resp.Diagnostics.Append(req.State.GetAttribute(ctx, path.Root("name"), &name)...)
	err := s.mesh.change(ctx, func() error {
		_, err := iapmeshv1.NewConfigServiceClient(s.mesh).DeleteSecret(ctx,
			&iapmeshv1.DeleteSecretRequest{Name: name.ValueString()})
		if fault.Is(err, fault.Conflict) { // it is in use, maybe by a resource that this run deletes, too
			return fault.Wrap(fault.Invalid, err)
		}
		return err
	})
	if err != nil && !fault.Is(err, fault.NotFound) {
		resp.Diagnostics.AddError("Cannot delete secret "+name.ValueString(), err.Error())
	}
}

// ImportState takes the name.
func (s *secret) ImportState(
	ctx context.Context, req framework.ImportStateRequest, resp *framework.ImportStateResponse,
) {
	framework.ImportStatePassthroughID(ctx, path.Root("name"), req, resp)
	resp.Diagnostics.Append(resp.State.SetAttribute(ctx, path.Root("value_wo_version"), 1)...)
}
