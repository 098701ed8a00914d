package main

import (
	"context"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	framework "github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/iapmesh/iapmesh/client"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// secret implements the iapmesh_secret resource, a secret that the configuration refers to by name. Its value
// is write-only.
type secret struct{ inMesh }

type secretModel struct {
	Name    types.String `tfsdk:"name"`
	Region  types.String `tfsdk:"region"`
	Routes  types.String `tfsdk:"routes"`
	Value   types.String `tfsdk:"value_wo"`
	Version types.Int64  `tfsdk:"value_wo_version"`
	Force   types.Bool   `tfsdk:"force"`
}

// regionSecret identifies a secret that is restricted to a region. It returns nil if the secret is for all
// regions. An empty region does not mean all regions; the mesh rejects it.
func (m secretModel) regionSecret() *iapmeshv1.RegionSecret {
	if m.Region.IsNull() && m.Routes.IsNull() {
		return nil
	}
	return &iapmeshv1.RegionSecret{Name: m.Name.ValueString(), Region: m.Region.ValueString(),
		RouteSelector: m.Routes.ValueString()}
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
			"mesh. A new resource therefore refuses to overwrite an existing secret: import the secret, and then " +
			"increment `value_wo_version`.",
		Attributes: map[string]schema.Attribute{
			"name": schema.StringAttribute{Required: true, MarkdownDescription: "The name that other resources use " +
				"to refer to the secret",
				PlanModifiers: []planmodifier.String{stringplanmodifier.RequiresReplace()}},
			"region": schema.StringAttribute{Optional: true,
				MarkdownDescription: "Restricts decryption to this region's proxies and the control nodes. Use it for " +
					"`secret_headers`, `client_certificate`, database accounts and stored certificates. By default, " +
					"every proxy can decrypt the secret",
				PlanModifiers: []planmodifier.String{stringplanmodifier.RequiresReplace()}},
			"routes": schema.StringAttribute{Optional: true,
				MarkdownDescription: "With `region`, selects the proxies whose provisioning key has exactly these " +
					"`routes`. By default, selects the proxies whose key has no `routes`",
				PlanModifiers: []planmodifier.String{stringplanmodifier.RequiresReplace()}},
			"value_wo": schema.StringAttribute{Required: true, WriteOnly: true, Sensitive: true,
				MarkdownDescription: "The value, at most 64 KiB. Take it from an ephemeral resource or an ephemeral " +
					"variable"},
			"value_wo_version": schema.Int64Attribute{Required: true,
				MarkdownDescription: "Increment it to set the value again. Start with 1, the value that an " +
					"import assumes"},
			"force": schema.BoolAttribute{Optional: true,
				MarkdownDescription: "Replaces a stored certificate even if a host or the intermediate CA is lost. " +
					"Remove it after that apply"},
		},
	}
}

// ModifyPlan implements resource.ResourceWithModifyPlan. It refuses to overwrite an existing secret.
func (s *secret) ModifyPlan(
	ctx context.Context, req framework.ModifyPlanRequest, resp *framework.ModifyPlanResponse,
) {
	if !s.mesh.isPlanning() {
		return
	}

	var planned, prior secretModel
	if !req.State.Raw.IsNull() {
		resp.Diagnostics.Append(req.State.Get(ctx, &prior)...)
	}
	if req.Plan.Raw.IsNull() {
		s.mesh.giveUp(prior.ref())
		kept := s.mesh.plan.noteDeletedSecret(ctx, prior)
		ownership{HandedOver: kept}.save(ctx, resp.Private, &resp.Diagnostics)
		return
	}

	resp.Diagnostics.Append(req.Plan.Get(ctx, &planned)...)
	if !planned.Region.IsUnknown() && !planned.Routes.IsUnknown() {
		s.mesh.plan.note(&s.mesh.plan.kept, planned.ref(), &resp.Diagnostics)
	}
	if !planned.Version.Equal(prior.Version) || planned.ref() != prior.ref() {
		s.mesh.plan.noteWrittenSecret(planned.Name.ValueString())
	}

	was := loadOwnership(ctx, req.Private, &resp.Diagnostics)
	stays := planned.Name.Equal(prior.Name) && planned.Region.Equal(prior.Region) &&
		planned.Routes.Equal(prior.Routes)
	ownership{Replaced: req.State.Raw.IsNull(), Stays: stays, Leftovers: was.Leftovers}.save(ctx, resp.Private,
		&resp.Diagnostics)

	switch {
	case stays:
		stateSecretsOf(ctx).noteKept(prior.ref())
		s.mesh.retain(prior.ref())
		return
	case !req.State.Raw.IsNull():
		for _, ref := range append(was.Leftovers, prior.ref()) {
			s.mesh.giveUp(ref)
		}
	case was.Stays:
		s.mesh.giveUp(planned.ref())
	}

	s.mesh.plan.noteNewSecret(planned.Name.ValueString())
	if s.mesh.noProfile {
		return
	}

	const unchecked = "The plan cannot tell whether a secret would be overwritten"
	if planned.Name.IsUnknown() || planned.Region.IsUnknown() || planned.Routes.IsUnknown() {
		resp.Diagnostics.AddWarning(unchecked, "Its name, region or routes are known only during the apply, "+
			"which fails if the secret exists.")
		return
	}

	exists, err := false, s.mesh.plan.load(ctx)
	if err == nil {
		exists, err = s.exists(ctx, planned)
	}
	switch {
	case err != nil:
		resp.Diagnostics.AddWarning(unchecked, err.Error())
	case exists:
		s.checkOverwrite(ctx, planned, &resp.Diagnostics)
	default:
		s.mesh.retain(planned.ref()) // a marker from an earlier plan must not cover a secret that is set later
	}
}

func (p *previewer) noteNewSecret(name string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if name != "" { // empty while the name is unknown
		put(&p.newSecrets, name, true)
	}
}

// noteDeletedSecret records that the plan deletes a secret, and reports whether another Terraform address
// keeps it.
func (p *previewer) noteDeletedSecret(ctx context.Context, m secretModel) (kept bool) {
	p.awaitOtherResources(ctx)

	p.mu.Lock()
	defer p.mu.Unlock()
	put(&p.deletedSecrets, m.ref(), m.Name.ValueString())
	return p.kept[m.ref()]
}

// Create implements resource.Resource. It checks again that it overwrites no secret, because the secret may
// have been created after the plan, or the plan may have been unable to check.
func (s *secret) Create(ctx context.Context, req framework.CreateRequest, resp *framework.CreateResponse) {
	var m secretModel
	resp.Diagnostics.Append(req.Config.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() {
		return
	}

	// keep is set if the mesh may have a secret that belongs to this resource even though Create fails.
	var checked, keep bool
	err := s.mesh.change(ctx, func() error {
		defer s.mesh.run.lock(m.ref())()
		if !checked {
			copies, err := s.copies(ctx, m)
			if err != nil {
				return err
			}

			exists := slices.Contains(copies, m.ref())
			if exists && !s.mesh.hasGivenUp(m.ref()) {
				return m.errOverwrite()
			}
			_, released := s.mesh.run.releaseOf(m.ref())
			checked, keep = true, exists && released
		}

		err := s.set(ctx, m, &resp.Diagnostics)
		keep = keep || err == nil || client.OutcomeUnknown(err) || ctx.Err() != nil
		return err
	})
	if keep {
		s.mesh.retain(m.ref())
		m.save(ctx, &resp.State, &resp.Diagnostics)
	}
	if err != nil {
		resp.Diagnostics.AddError("Cannot set secret "+m.Name.ValueString(), err.Error())
	}

	s.mesh.deleteLeftovers(ctx, &resp.Diagnostics)
	if err == nil {
		leftovers, _ := s.copies(ctx, m) // on error, only the marker files remember the leftovers
		leftovers = slices.DeleteFunc(leftovers, func(ref resource.Ref) bool { return !s.mesh.hasGivenUp(ref) })
		ownership{Leftovers: leftovers}.save(ctx, resp.Private, &resp.Diagnostics)
	}
}

// Update implements resource.Resource.
func (s *secret) Update(ctx context.Context, req framework.UpdateRequest, resp *framework.UpdateResponse) {
	var m secretModel
	resp.Diagnostics.Append(req.Config.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() {
		return
	}

	err := s.mesh.change(ctx, func() error {
		defer s.mesh.run.lock(m.ref())()
		return s.set(ctx, m, &resp.Diagnostics)
	})
	if err != nil {
		resp.Diagnostics.AddError("Cannot set secret "+m.Name.ValueString(), err.Error())
		return
	}
	m.save(ctx, &resp.State, &resp.Diagnostics)
}

// set tries once to store the value, and adds the leader's warnings to diags. The caller holds the secret's
// lock.
func (s *secret) set(ctx context.Context, m secretModel, diags *diag.Diagnostics) (err error) {
	s.mesh.run.claim(m.ref())

	var resp interface{ GetWarnings() []string }
	value, force := []byte(m.Value.ValueString()), m.Force.ValueBool()
	if secret := m.regionSecret(); secret != nil {
		resp, err = iapmeshv1.NewRegionSecretServiceClient(s.mesh).SetRegionSecret(ctx,
			&iapmeshv1.SetRegionSecretRequest{Secret: secret, Value: value, Force: force})
	} else {
		resp, err = iapmeshv1.NewConfigServiceClient(s.mesh).SetSecret(ctx,
			&iapmeshv1.SetSecretRequest{Name: m.Name.ValueString(), Value: value, Force: force})
	}

	for _, w := range resp.GetWarnings() {
		diags.AddWarning("Secret "+m.Name.ValueString(), w)
	}
	return err
}

// save stores the secret in the state, without its value.
func (m secretModel) save(ctx context.Context, to *tfsdk.State, diags *diag.Diagnostics) {
	m.Value = types.StringNull()
	diags.Append(to.Set(ctx, &m)...)
}

// Read implements resource.Resource.
func (s *secret) Read(ctx context.Context, req framework.ReadRequest, resp *framework.ReadResponse) {
	var m secretModel
	resp.Diagnostics.Append(req.State.Get(ctx, &m)...)
	exists, err := s.exists(ctx, m)
	if err != nil {
		resp.Diagnostics.AddError("Cannot look up secret "+m.Name.ValueString(), s.mesh.refreshError(err))
	} else if !exists {
		resp.State.RemoveResource(ctx)
	}
}

// group returns the recipient group of the proxies that get the secret.
func (m secretModel) group() string {
	if secret := m.regionSecret(); secret != nil {
		return keyring.AssertionGroup(secret.Region, secret.RouteSelector)
	}
	return keyring.GroupProxies
}

// ref identifies the secret in the ledger.
func (m secretModel) ref() resource.Ref { return m.refIn(m.group()) }

func (m secretModel) refIn(group string) resource.Ref {
	return resource.Ref{Kind: "Secret", Name: group + "/" + m.Name.ValueString()}
}

// copies returns the secrets with this name that the mesh has, for any proxies.
func (s *secret) copies(ctx context.Context, m secretModel) (refs []resource.Ref, err error) {
	groups, err := iapmeshv1.NewInternalKeyServiceClient(s.mesh).ListRecipientGroups(ctx,
		&iapmeshv1.ListRecipientGroupsRequest{})
	for _, g := range groups.GetRecipientGroups() {
		if slices.Contains(g.Secrets, keyring.UserSecret(m.Name.ValueString())) {
			refs = append(refs, m.refIn(g.Name))
		}
	}
	return refs, err
}

// exists reports whether the mesh has a secret with this name for the same proxies.
func (s *secret) exists(ctx context.Context, m secretModel) (bool, error) {
	copies, err := s.copies(ctx, m)
	return slices.Contains(copies, m.ref()), err
}

// Delete implements resource.Resource.
func (s *secret) Delete(ctx context.Context, req framework.DeleteRequest, resp *framework.DeleteResponse) {
	var m secretModel
	resp.Diagnostics.Append(req.State.Get(ctx, &m)...)
	as, name := loadOwnership(ctx, req.Private, &resp.Diagnostics), m.Name.ValueString()
	for _, ref := range as.Leftovers { // the replacement may return to one of them
		s.mesh.run.release(ref, release{})
	}

	err := s.mesh.change(ctx, func() error {
		defer s.mesh.run.lock(m.ref())()
		if as.HandedOver {
			s.mesh.run.release(m.ref(), release{})
			return nil
		}
		if s.mesh.run.hasClaimed(m.ref()) { // the secret has moved to a new address
			return nil
		}

		err := s.delete(ctx, m)
		if !as.Replaced || !fault.Is(err, fault.Invalid) {
			return err
		}

		// Terraform updates the secret's dependents only after it has created the replacement.
		s.mesh.run.release(m.ref(), release{
			deleteLeftover: func(ctx context.Context) (finding.List, error) { return nil, s.delete(ctx, m) }})
		resp.Diagnostics.AddWarning("Secret "+name+" was still in use when it was replaced", "This apply deletes "+
			"it when nothing refers to it anymore, unless it is set again. If a reference remains, the secret "+
			"stays in the mesh until you run iapmesh delete secret.")
		return nil
	})
	if err != nil && !fault.Is(err, fault.NotFound) {
		resp.Diagnostics.AddError("Cannot delete secret "+name, err.Error())
	}
	s.mesh.deleteLeftovers(ctx, &resp.Diagnostics)
}

// delete tries once to delete the secret. It returns Invalid if the secret is in use.
func (s *secret) delete(ctx context.Context, m secretModel) (err error) {
	if secret := m.regionSecret(); secret != nil {
		_, err = iapmeshv1.NewRegionSecretServiceClient(s.mesh).DeleteRegionSecret(ctx,
			&iapmeshv1.DeleteRegionSecretRequest{Secret: secret})
	} else {
		_, err = iapmeshv1.NewConfigServiceClient(s.mesh).DeleteSecret(ctx,
			&iapmeshv1.DeleteSecretRequest{Name: m.Name.ValueString()})
	}

	if err == nil || fault.Is(err, fault.NotFound) {
		s.mesh.retain(m.ref()) // a later secret with this name belongs to someone else
	}
	if fault.Is(err, fault.Conflict) {
		return fault.Wrap(fault.Invalid, err)
	}
	return err
}

// ImportState accepts an import ID of the form NAME, NAME/REGION or NAME/REGION/ROUTES.
func (s *secret) ImportState(
	ctx context.Context, req framework.ImportStateRequest, resp *framework.ImportStateResponse,
) {
	attributes := []string{"name", "region", "routes"}
	for i, value := range strings.SplitN(req.ID, "/", len(attributes)) {
		resp.Diagnostics.Append(resp.State.SetAttribute(ctx, path.Root(attributes[i]), value)...)
	}
	resp.Diagnostics.Append(resp.State.SetAttribute(ctx, path.Root("value_wo_version"), 1)...)
}
