package main

import (
	"context"
	"crypto/x509"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/ephemeral"
	"github.com/hashicorp/terraform-plugin-framework/ephemeral/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// newKey is an ephemeral resource that generates a provisioning key locally. No node can join with the key
// until it is registered.
type newKey struct{ mesh *mesh }

type newKeyModel struct {
	Key types.String `tfsdk:"key"`
}

// Metadata implements ephemeral.EphemeralResource.
func (*newKey) Metadata(_ context.Context, req ephemeral.MetadataRequest, resp *ephemeral.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_provisioning_key"
}

// Schema implements ephemeral.EphemeralResource.
func (*newKey) Schema(_ context.Context, _ ephemeral.SchemaRequest, resp *ephemeral.SchemaResponse) {
	resp.Schema = schema.Schema{
		MarkdownDescription: "Generates a new provisioning key locally on each run. Write the key to a secret " +
			"store. Nodes cannot join with it until the `iapmesh_provisioning_key` resource has registered it.",
		Attributes: map[string]schema.Attribute{"key": schema.StringAttribute{Computed: true, Sensitive: true,
			MarkdownDescription: "The key, one line: `iapk_…`"}},
	}
}

// Configure implements ephemeral.EphemeralResourceWithConfigure.
func (e *newKey) Configure(
	_ context.Context, req ephemeral.ConfigureRequest, _ *ephemeral.ConfigureResponse,
) {
	e.mesh, _ = req.ProviderData.(*mesh)
}

// Open implements ephemeral.EphemeralResource.
func (e *newKey) Open(ctx context.Context, _ ephemeral.OpenRequest, resp *ephemeral.OpenResponse) {
	root, err := e.root(ctx)
	if err != nil {
		resp.Diagnostics.AddError("Cannot generate a provisioning key", err.Error())
		return
	}
	secret, err := keyring.GenerateKey(keyring.Pin(root), nil)
	if err != nil {
		resp.Diagnostics.AddError("Cannot generate a provisioning key", err.Error())
		return
	}
	resp.Diagnostics.Append(resp.Result.Set(ctx, &newKeyModel{types.StringValue(secret.String())})...)
}

// root returns the CA to pin. It falls back to the profile's CA, so that a plan works without the mesh. The
// iapmesh_provisioning_key resource checks the pin before it registers the key.
func (e *newKey) root(ctx context.Context) (*x509.Certificate, error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()

	if root, err := e.mesh.root(ctx); err == nil {
		return root, nil
	}
	return e.mesh.profileRoot()
}

// root queries the mesh for the CA that a new key must pin.
func (m *mesh) root(ctx context.Context) (*x509.Certificate, error) {
	own, err := m.profileRoot()
	if err != nil {
		return nil, err
	}

	resp, err := iapmeshv1.NewInternalKeyServiceClient(m).ListAuthorities(ctx,
		&iapmeshv1.ListAuthoritiesRequest{})
	if err != nil {
		return nil, err
	}
	return profile.RootToPin(own, resp.Authorities)
}

// profileRoot returns the CA that issued the administrator's certificate.
func (m *mesh) profileRoot() (*x509.Certificate, error) {
	c, err := m.connect()
	if err != nil {
		return nil, err
	}
	return c.CA()
}
