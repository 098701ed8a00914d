package main

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/types"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type sshCAModel struct {
	Route   string `tfsdk:"route"`
	File    string `tfsdk:"trusted_user_ca_keys"`
	HostKey string `tfsdk:"host_key"`
}

func newSSHCAData() datasource.DataSource {
	return &data{name: "ssh_ca", schema: schema.Schema{
		MarkdownDescription: "The certificate authorities that the servers of an `ssh://` route must trust, as " +
			"`iapmesh ssh-ca` prints them. Apply again after a rotation, and after you have revoked a node.",
		Attributes: map[string]schema.Attribute{
			"route":                schema.StringAttribute{Required: true, MarkdownDescription: "Name of the route"},
			"trusted_user_ca_keys": text("Contents of the `TrustedUserCAKeys` file in sshd_config"),
			"host_key":             text("The host key that all proxies present to users, for `known_hosts`"),
		},
	}, read: func(ctx context.Context, m *mesh, req datasource.ReadRequest) (any, error) {
		var route types.String
		req.Config.GetAttribute(ctx, path.Root("route"), &route)
		resp, err := iapmeshv1.NewSSHServiceClient(m).GetSSHCA(ctx,
			&iapmeshv1.GetSSHCARequest{Route: route.ValueString()})
		if err != nil {
			return nil, err
		}
		return &sshCAModel{Route: route.ValueString(), File: resp.TrustedUserCaKeys, HostKey: resp.HostKey}, nil
	}}
}
