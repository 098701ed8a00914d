package main

import (
	"context"
	"fmt"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/node/checks/disruption"
)

type disruptionModel struct {
	Stop       []string         `tfsdk:"stop"`
	Erase      []string         `tfsdk:"erase"`
	Objections []objectionModel `tfsdk:"objections"`
}

type objectionModel struct {
	Code   string `tfsdk:"code"`
	Text   string `tfsdk:"text"`
	Unsure bool   `tfsdk:"unsure"`
}

func newDisruptionData() datasource.DataSource {
	nodes := func(description string) schema.ListAttribute {
		return schema.ListAttribute{Optional: true, ElementType: types.StringType, MarkdownDescription: description}
	}

	return &data{name: "disruption", read: readDisruption, schema: schema.Schema{
		MarkdownDescription: "Whether some nodes may stop, or be erased, now. It gives the answer of `iapmesh " +
			"check nodes`. Use it in a precondition, to fail a plan that resizes or replaces machines.",
		Attributes: map[string]schema.Attribute{
			"stop":  nodes("Names or IDs of the nodes that stop and return with their data"),
			"erase": nodes("Names or IDs of the nodes whose disks are erased"),
			"objections": schema.ListNestedAttribute{Computed: true,
				MarkdownDescription: "The reasons not to do that now. Empty if it is safe",
				NestedObject: schema.NestedAttributeObject{Attributes: map[string]schema.Attribute{
					"code": text("`quorum`, `last_proxy`, `audit_records`, `unsent_records`, `no_leader` or " +
						"`unknown_node`"),
					"text":   text("What would be lost, and how to proceed safely"),
					"unsure": boolAttr("Whether the status can neither show nor rule out the loss"),
				}}},
		},
	}}
}

func readDisruption(ctx context.Context, m *mesh, req datasource.ReadRequest) (any, error) {
	var model disruptionModel
	if problems := req.Config.Get(ctx, &model); problems.HasError() {
		return nil, fmt.Errorf("stop and erase must be lists of names: %s", problems[0].Summary())
	}

	nodes, err := m.dialNodes()
	if err != nil {
		return nil, err
	}
	defer nodes.Close()

	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	objections, err := disruption.Ask(ctx, nodes, disruption.Plan{Stop: model.Stop, Erase: model.Erase})
	if err != nil {
		return nil, err
	}

	model.Objections = []objectionModel{}
	for _, o := range objections {
		model.Objections = append(model.Objections, objectionModel{string(o.Code), o.Text, o.Unsure})
	}
	return &model, nil
}

// dialNodes returns a client that can call any node, and not only the leader.
func (m *mesh) dialNodes() (*profile.Client, error) {
	p, err := m.loadProfile()
	if err != nil {
		return nil, err
	}
	return p.Dial()
}
