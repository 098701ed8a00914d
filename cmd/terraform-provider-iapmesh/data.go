package main

import (
	"context"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/assertion"
	config "github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/skew"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// data implements a Terraform data source from a schema and a read function.
type data struct {
	name   string
	schema schema.Schema
	// read fetches the data that the data source's configuration requests.
	read func(ctx context.Context, m *mesh, req datasource.ReadRequest) (any, error)
	mesh *mesh
}

// Metadata implements datasource.DataSource.
func (d *data) Metadata(
	_ context.Context, req datasource.MetadataRequest, resp *datasource.MetadataResponse,
) {
	resp.TypeName = req.ProviderTypeName + "_" + d.name
}

// Schema implements datasource.DataSource.
func (d *data) Schema(_ context.Context, _ datasource.SchemaRequest, resp *datasource.SchemaResponse) {
	resp.Schema = d.schema
}

// Configure implements datasource.DataSourceWithConfigure.
func (d *data) Configure(
	_ context.Context, req datasource.ConfigureRequest, _ *datasource.ConfigureResponse,
) {
	d.mesh, _ = req.ProviderData.(*mesh)
}

// Read implements datasource.DataSource.
func (d *data) Read(ctx context.Context, req datasource.ReadRequest, resp *datasource.ReadResponse) {
	found, err := d.read(ctx, d.mesh, req)
	if err != nil {
		resp.Diagnostics.AddError("Cannot read "+strings.ReplaceAll(d.name, "_", " "), err.Error())
		return
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, found)...)
}

func text(description string) schema.StringAttribute {
	return schema.StringAttribute{Computed: true, MarkdownDescription: description}
}

func number(description string) schema.Int64Attribute {
	return schema.Int64Attribute{Computed: true, MarkdownDescription: description}
}

func boolAttr(description string) schema.BoolAttribute {
	return schema.BoolAttribute{Computed: true, MarkdownDescription: description}
}

func status(ctx context.Context, m *mesh) (*iapmeshv1.Status, error) {
	resp, err := iapmeshv1.NewClusterServiceClient(m).GetStatus(ctx, &iapmeshv1.GetStatusRequest{})
	return resp.GetStatus(), err
}

// up reports whether a node is up, by the same criteria as `iapmesh status`.
func up(n *iapmeshv1.NodeStatus) bool {
	return n.Node.State == iapmeshv1.NodeState_NODE_STATE_ACTIVE && (n.Leader || n.Live && !n.Unreached)
}

type statusModel struct {
	Mesh        string         `tfsdk:"mesh_id"`
	TrustDomain string         `tfsdk:"trust_domain"`
	Leader      string         `tfsdk:"leader"`
	Revision    string         `tfsdk:"revision"`
	Active      int64          `tfsdk:"nodes_active"`
	Up          int64          `tfsdk:"nodes_up"`
	Warnings    []warningModel `tfsdk:"warnings"`
}

type warningModel struct {
	Text    string `tfsdk:"text"`
	Command string `tfsdk:"command"`
}

func newStatusData() datasource.DataSource {
	return &data{name: "cluster_status", schema: schema.Schema{
		MarkdownDescription: "Whether the mesh is healthy, as `iapmesh status` shows it. Use it in a `check`.",
		Attributes: map[string]schema.Attribute{
			"mesh_id":      text("ID of the mesh"),
			"trust_domain": text("Trust domain of the nodes' SPIFFE IDs"),
			"leader":       text("Name of the current leader"),
			"revision":     text("Revision of the replicated state"),
			"nodes_active": number("Number of nodes in the mesh"),
			"nodes_up":     number("Number of live nodes"),
			"warnings": schema.ListNestedAttribute{Computed: true, MarkdownDescription: "Problems that need an " +
				"administrator's attention",
				NestedObject: schema.NestedAttributeObject{Attributes: map[string]schema.Attribute{
					"text": text("Description of the problem"), "command": text("Command that shows more details")}}},
		},
	}, read: func(ctx context.Context, m *mesh, _ datasource.ReadRequest) (any, error) {
		s, err := status(ctx, m)
		if err != nil {
			return nil, err
		}

		out := &statusModel{Mesh: s.MeshId, TrustDomain: s.TrustDomain, Warnings: []warningModel{},
			Revision: state.RevisionOf(s.Revision).String()}
		for _, n := range s.Nodes {
			if n.Node.State == iapmeshv1.NodeState_NODE_STATE_ACTIVE {
				out.Active++
			}
			if up(n) {
				out.Up++
			}
			if n.Leader {
				out.Leader = n.Node.Name
			}
		}

		for _, w := range s.Warnings {
			out.Warnings = append(out.Warnings, warningModel{w.Text, w.Command})
		}
		return out, nil
	}}
}

type nodesModel struct {
	Nodes []nodeModel `tfsdk:"nodes"`
}

type nodeModel struct {
	ID      string   `tfsdk:"id"`
	Name    string   `tfsdk:"name"`
	Region  string   `tfsdk:"region"`
	Roles   []string `tfsdk:"roles"`
	State   string   `tfsdk:"state"`
	Up      bool     `tfsdk:"up"`
	Leader  bool     `tfsdk:"leader"`
	Mesh    string   `tfsdk:"mesh_address"`
	Proxy   string   `tfsdk:"proxy_address"`
	Key     string   `tfsdk:"provisioning_key"`
	Version string   `tfsdk:"version"`
}

func newNodesData() datasource.DataSource {
	return &data{name: "nodes", schema: schema.Schema{
		MarkdownDescription: "The nodes in the mesh, by region and name. Nodes that have left or were revoked " +
			"are omitted.",
		Attributes: map[string]schema.Attribute{"nodes": schema.ListNestedAttribute{Computed: true,
			NestedObject: schema.NestedAttributeObject{Attributes: map[string]schema.Attribute{
				"id": text("Id"), "name": text("Name"), "region": text("Region"),
				"roles": schema.ListAttribute{Computed: true, ElementType: types.StringType,
					MarkdownDescription: "`control`, `proxy`, `aggregator`"},
				"state":            text("`enrolled`, `active`, `expired` or `quarantined`"),
				"up":               boolAttr("Whether the node is live"),
				"leader":           boolAttr("Whether the node is the leader"),
				"mesh_address":     text("host:port for other nodes and administrators"),
				"proxy_address":    text("host:port of the HTTPS listener. Empty if the node does not serve users"),
				"provisioning_key": text("ID of the provisioning key that the node is bound to"),
				"version":          text("Version of iapmesh"),
			}}}},
	}, read: func(ctx context.Context, m *mesh, _ datasource.ReadRequest) (any, error) {
		s, err := status(ctx, m)
		if err != nil {
			return nil, err
		}

		out := &nodesModel{Nodes: []nodeModel{}}
		for _, n := range s.Nodes {
			if n.Node.State == iapmeshv1.NodeState_NODE_STATE_LEFT ||
				n.Node.State == iapmeshv1.NodeState_NODE_STATE_REVOKED {
				continue
			}
			node := nodeModel{ID: n.Node.Id, Name: n.Node.Name, Region: n.Node.Region, Roles: []string{}, Up: up(n),
				State:  strings.ToLower(strings.TrimPrefix(n.Node.State.String(), "NODE_STATE_")),
				Leader: n.Leader, Mesh: n.Node.Addresses.GetMesh(), Proxy: n.Node.Addresses.GetProxy(),
				Key: n.Node.BoundKey, Version: n.Report.GetVersion()}
			for _, role := range state.RolesOf(n.Node.Roles) {
				node.Roles = append(node.Roles, string(role))
			}
			out.Nodes = append(out.Nodes, node)
		}
		return out, nil
	}}
}

type jwksModel struct {
	Host string `tfsdk:"host"`
	URL  string `tfsdk:"url"`
	JSON string `tfsdk:"json"`
}

func newJWKSData() datasource.DataSource {
	return &data{name: "jwks", schema: schema.Schema{
		MarkdownDescription: "The public keys that an application uses to verify the user's identity (the " +
			"assertion). The mesh rotates them, daily by default, so configure the application with the `url` if " +
			"it can fetch keys.",
		Attributes: map[string]schema.Attribute{
			"host": schema.StringAttribute{Required: true, MarkdownDescription: "Host name of the application, as " +
				"in its route"},
			"url":  text("URL from which the application can fetch the keys"),
			"json": text("The current keys, as a JSON Web Key Set"),
		},
	}, read: func(ctx context.Context, m *mesh, req datasource.ReadRequest) (any, error) {
		var host types.String
		req.Config.GetAttribute(ctx, path.Root("host"), &host)
		name := strings.ToLower(host.ValueString())

		keys, err := iapmeshv1.NewKeyServiceClient(m).ListSigningKeys(ctx,
			&iapmeshv1.ListSigningKeysRequest{Summary: true})
		if err != nil {
			return nil, err
		}

		provisioning, err := iapmeshv1.NewKeyServiceClient(m).ListKeys(ctx, &iapmeshv1.ListKeysRequest{})
		if err != nil {
			return nil, err
		}

		// Reuse the mesh's key selection, because not every node may sign assertions for every application.
		view := &state.View{Config: &config.Configuration{}, Keyring: &keyring.Snapshot{}}
		view.Keyring.SigningKeys = map[string]*keyring.SigningKey{}
		for _, k := range keys.Keys {
			view.Keyring.SigningKeys[k.Key.Kid] = state.SigningKeyOf(k.Key, revision.Revision{})
		}

		view.Keyring.Keys = map[string]*keyring.Key{}
		for _, k := range provisioning.Keys {
			view.Keyring.Keys[k.Id] = &keyring.Key{Private: k.Private, Regions: k.Regions}
		}

		for _, kind := range []string{"Route", "Settings"} {
			if err := m.readInto(ctx, view.Config, kind, name); err != nil {
				return nil, err
			}
		}

		body, _ := assertion.JWKS(view, name)
		return &jwksModel{Host: host.ValueString(), URL: "https://" + name + assertion.PathJWKS,
			JSON: string(body)}, nil
	}}
}

// readInto adds the mesh's routes or settings, depending on kind, to the uncompiled configuration c. It fails
// if a resource that affects the host is too new for this provider.
func (m *mesh) readInto(ctx context.Context, c *config.Configuration, kind, host string) error {
	all, err := iapmeshv1.NewConfigServiceClient(m).GetResources(ctx, &iapmeshv1.GetResourcesRequest{Kind: kind})
	if err != nil {
		return err
	}
	for _, r := range all.Resources {
		doc, gap := skew.Decode(r)
		if gap != nil && gap.Affects(host) {
			return errTooOld(gap)
		}
		switch spec := doc.Spec.(type) {
		case *config.Route:
			c.Routes = append(c.Routes, spec)
		case *config.Settings:
			c.Settings = spec
		}
	}
	return nil
}
