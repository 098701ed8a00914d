package main

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework/providerserver"
	"github.com/hashicorp/terraform-plugin-go/tfprotov6"
)

// server wraps the framework's provider server to set a protocol flag that the framework does not expose.
type server struct{ tfprotov6.ProviderServer }

func newServer() tfprotov6.ProviderServer { return server{providerserver.NewProtocol6(iapmesh{})()} }

type allowUnknownKey struct{}

// allowUnknown lets the current plan mark a configured attribute as unknown. Terraform allows this only for
// providers built on the legacy SDK, so this plan's response sets the legacy flag. See decision 0053.
func allowUnknown(ctx context.Context) {
	if allowed, ok := ctx.Value(allowUnknownKey{}).(*bool); ok {
		*allowed = true
	}
}

// PlanResourceChange implements tfprotov6.ProviderServer.
func (s server) PlanResourceChange(
	ctx context.Context, req *tfprotov6.PlanResourceChangeRequest,
) (*tfprotov6.PlanResourceChangeResponse, error) {
	var allowed bool
	resp, err := s.ProviderServer.PlanResourceChange(context.WithValue(ctx, allowUnknownKey{}, &allowed), req)
	if resp != nil {
		resp.UnsafeToUseLegacyTypeSystem = allowed //nolint:staticcheck // see allowUnknown
	}
	return resp, err
}
