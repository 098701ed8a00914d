package main

import (
	"context"
	"errors"
	"os"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/ephemeral"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/provider"
	"github.com/hashicorp/terraform-plugin-framework/provider/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/secretpath"
	config "github.com/iapmesh/iapmesh/node/resource"
)

// iapmesh is the provider. Resources, data sources and ephemeral resources get a *mesh as provider data.
type iapmesh struct{ server *server }

// Metadata implements provider.Provider.
func (iapmesh) Metadata(_ context.Context, _ provider.MetadataRequest, resp *provider.MetadataResponse) {
	resp.TypeName = providerName
}

// Schema implements provider.Provider.
func (iapmesh) Schema(_ context.Context, _ provider.SchemaRequest, resp *provider.SchemaResponse) {
	resp.Schema = schema.Schema{
		MarkdownDescription: "Configures iapmesh, an identity-aware proxy mesh.",
		Attributes: map[string]schema.Attribute{"profile": schema.StringAttribute{
			Optional: true,
			MarkdownDescription: "The administrator profile, as a file path or profile name, like `iapmesh " +
				"--profile`. Defaults to the contents of the `" + profileJSON + "` environment variable, then the " +
				"profile named by `IAPMESH_PROFILE`, then `default`. The profile is not stored in the state.",
		}, allowPublicArgument: schema.ListAttribute{
			Optional: true, ElementType: types.StringType,
			MarkdownDescription: "The names of routes whose protected paths may become public because this run " +
				"deletes or moves the route, or deletes a `forbid` on it. The mesh refuses such a change otherwise. " +
				"Remove the names after the apply.",
		}},
	}
}

// Configure implements provider.Provider.
func (p iapmesh) Configure(
	ctx context.Context, req provider.ConfigureRequest, resp *provider.ConfigureResponse,
) {
	var ref types.String
	resp.Diagnostics.Append(req.Config.GetAttribute(ctx, path.Root("profile"), &ref)...)
	m := &mesh{ref: ref.ValueString(), unknown: ref.IsUnknown()}
	m.plan.mesh = m
	m.confirmed = readAllowPublic(ctx, req.Config, &resp.Diagnostics)
	if ref.IsNull() {
		m.json = os.Getenv(profileJSON)
	}

	p.server.mesh = m
	resp.ResourceData, resp.DataSourceData, resp.EphemeralResourceData = m, m, m
	if m.unknown {
		return
	}

	c, err := m.connect()
	switch {
	case errors.Is(err, secretpath.ErrContents):
		// Name no attribute, because Terraform would print the attribute's source, which may be the profile.
		resp.Diagnostics.AddError("The profile cannot be used", err.Error()+". To pass a profile's contents, "+
			"set the environment variable "+profileJSON+", and omit the provider's profile argument.")
	case fault.Is(err, fault.NotFound): // this run may create the mesh
		m.noProfile = true
		resp.Diagnostics.AddAttributeWarning(path.Root("profile"), "There is no profile yet", missingProfile(m.ref))
	case err != nil:
		resp.Diagnostics.AddAttributeError(path.Root("profile"), "The profile cannot be used", err.Error())
	default:
		if text := expiryWarning(c); text != "" {
			resp.Diagnostics.AddAttributeWarning(path.Root("profile"), "The profile expires soon", text)
		}
	}
}

// missingProfile explains a plan for which the profile named ref does not exist.
func missingProfile(ref string) string {
	file, _ := profile.Path(ref) // ref is valid, or loading the profile would have failed differently
	return "This is expected if this run creates the mesh. Otherwise, set profile or IAPMESH_PROFILE to your " +
		"profile, because " + file + " does not exist. Without a profile, the plan cannot show errors, changes " +
		"of access or overwritten secrets. The leader still checks each change during the apply."
}

// Resources implements provider.Provider.
func (p iapmesh) Resources(context.Context) []func() resource.Resource {
	// The framework creates a new resource value for every call, so shared data is created here.
	kinds, run := p.server.kinds, new(configRun)
	out := []func() resource.Resource{
		func() resource.Resource { return &configResource{kinds: kinds, run: run} },
		func() resource.Resource { return &provisioningKey{} },
		func() resource.Resource { return &secret{} },
	}
	for _, kind := range config.Kinds() {
		out = append(out, func() resource.Resource { return new(*kinds[kind]()) })
	}
	return out
}

// DataSources implements provider.Provider.
func (iapmesh) DataSources(context.Context) []func() datasource.DataSource {
	return []func() datasource.DataSource{newStatusData, newNodesData, newDisruptionData, newJWKSData,
		newSSHCAData}
}

// EphemeralResources implements provider.ProviderWithEphemeralResources.
func (iapmesh) EphemeralResources(context.Context) []func() ephemeral.EphemeralResource {
	return []func() ephemeral.EphemeralResource{func() ephemeral.EphemeralResource { return &newKey{} }}
}
