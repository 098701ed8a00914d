package main

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework/providerserver"
	"github.com/hashicorp/terraform-plugin-go/tfprotov6"
)

const (
	providerName   = "iapmesh"
	configTypeName = providerName + "_config"
	secretTypeName = providerName + "_secret"
)

// server wraps the framework's provider server. It sets a protocol flag that the framework does not expose,
// notes the secrets of the state, plans unchanged resources, and drops the warnings that Terraform has
// already received about the profile or an iapmesh_config.
type server struct {
	tfprotov6.ProviderServer

	kinds   kindSchemas
	mesh    *mesh // nil until the provider is configured
	secrets stateSecrets
	shown   *shownWarnings
	// config identifies the provider block, so that two meshes can have the same warning. Terraform configures
	// the provider before it plans any resource.
	config string
}

func newServer() tfprotov6.ProviderServer {
	s := &server{kinds: newKindSchemas(), shown: newShownWarnings()}
	s.ProviderServer = providerserver.NewProtocol6(iapmesh{s})()
	return s
}

type allowUnknownKey struct{}

// allowUnknown lets the current plan mark a configured attribute as unknown. Terraform allows this only for
// providers built on the legacy SDK, so this plan's response sets the legacy flag. See decision 0053.
func allowUnknown(ctx context.Context) {
	if allowed, ok := ctx.Value(allowUnknownKey{}).(*bool); ok {
		*allowed = true
	}
}

// ConfigureProvider implements tfprotov6.ProviderServer.
func (s *server) ConfigureProvider(
	ctx context.Context, req *tfprotov6.ConfigureProviderRequest,
) (*tfprotov6.ConfigureProviderResponse, error) {
	if req.Config != nil {
		s.config = string(req.Config.MsgPack)
	}

	resp, err := s.ProviderServer.ConfigureProvider(ctx, req)
	if resp != nil {
		resp.Diagnostics = s.shown.filter(s.config, resp.Diagnostics)
	}
	return resp, err
}

// ValidateResourceConfig implements tfprotov6.ProviderServer.
func (s *server) ValidateResourceConfig(
	ctx context.Context, req *tfprotov6.ValidateResourceConfigRequest,
) (*tfprotov6.ValidateResourceConfigResponse, error) {
	resp, err := s.ProviderServer.ValidateResourceConfig(ctx, req)
	if resp != nil && req.TypeName == configTypeName {
		resp.Diagnostics = s.shown.filter("", resp.Diagnostics) // validation does not depend on the mesh
	}
	return resp, err
}

// UpgradeResourceState implements tfprotov6.ProviderServer.
func (s *server) UpgradeResourceState(
	ctx context.Context, req *tfprotov6.UpgradeResourceStateRequest,
) (*tfprotov6.UpgradeResourceStateResponse, error) {
	defer s.secrets.call()()
	s.secrets.noteRead(req)
	return s.ProviderServer.UpgradeResourceState(ctx, req)
}

// ReadResource implements tfprotov6.ProviderServer.
func (s *server) ReadResource(
	ctx context.Context, req *tfprotov6.ReadResourceRequest,
) (*tfprotov6.ReadResourceResponse, error) {
	defer s.secrets.call()()
	return s.ProviderServer.ReadResource(ctx, req)
}

// PlanResourceChange implements tfprotov6.ProviderServer.
func (s *server) PlanResourceChange(
	ctx context.Context, req *tfprotov6.PlanResourceChangeRequest,
) (*tfprotov6.PlanResourceChangeResponse, error) {
	defer s.secrets.call()()

	if resp := s.planUnchanged(ctx, req); resp != nil {
		return resp, nil
	}

	var allowed bool
	ctx = context.WithValue(ctx, stateSecretsKey{}, &s.secrets)
	resp, err := s.ProviderServer.PlanResourceChange(context.WithValue(ctx, allowUnknownKey{}, &allowed), req)
	if resp == nil {
		return nil, err
	}

	resp.UnsafeToUseLegacyTypeSystem = allowed //nolint:staticcheck // see allowUnknown
	if req.TypeName == configTypeName {
		resp.Diagnostics = s.shown.filter(s.config, resp.Diagnostics)
	}
	return resp, err
}

// ApplyResourceChange implements tfprotov6.ProviderServer.
func (s *server) ApplyResourceChange(
	ctx context.Context, req *tfprotov6.ApplyResourceChangeRequest,
) (*tfprotov6.ApplyResourceChangeResponse, error) {
	resp, err := s.ProviderServer.ApplyResourceChange(ctx, req)
	if resp != nil && req.TypeName == configTypeName {
		resp.Diagnostics = s.shown.filter(s.config, resp.Diagnostics)
	}
	return resp, err
}
