package main

import (
	"context"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/path"
	framework "github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/boolplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/int64planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/mapplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/setplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringdefault"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"github.com/iapmesh/iapmesh/internal/text/units"
	"github.com/iapmesh/iapmesh/keyring"
)

const defaultGrace = "1h"

// Metadata implements resource.Resource.
func (*provisioningKey) Metadata(
	_ context.Context, req framework.MetadataRequest, resp *framework.MetadataResponse,
) {
	resp.TypeName = req.ProviderTypeName + "_provisioning_key"
}

// Schema implements resource.Resource.
func (*provisioningKey) Schema(
	_ context.Context, _ framework.SchemaRequest, resp *framework.SchemaResponse,
) {
	text := func(description string, more ...planmodifier.String) schema.StringAttribute {
		return schema.StringAttribute{Optional: true, MarkdownDescription: description, PlanModifiers: more}
	}
	found := func(description string) schema.StringAttribute {
		return schema.StringAttribute{Computed: true, MarkdownDescription: description,
			PlanModifiers: []planmodifier.String{stringplanmodifier.UseStateForUnknown()}}
	}
	set := func(description string) schema.SetAttribute {
		return schema.SetAttribute{Optional: true, ElementType: types.StringType, MarkdownDescription: description,
			PlanModifiers: []planmodifier.Set{setplanmodifier.RequiresReplace()}}
	}
	number := func(description string, more ...planmodifier.Int64) schema.Int64Attribute {
		return schema.Int64Attribute{Optional: true, Computed: true, MarkdownDescription: description,
			PlanModifiers: append([]planmodifier.Int64{int64planmodifier.UseStateForUnknown()}, more...)}
	}
	ttl := text("For how long the key can be used, such as `8h` or `720h`. Default: `24h`, for a service "+
		"`2160h`. A change applies to the next `key_wo_version`", stringplanmodifier.UseStateForUnknown(), sameDuration{})
	ttl.Computed = true
	grace := text("For how long the old key still works after a rotation", sameDuration{})
	grace.Computed, grace.Default = true, stringdefault.StaticString(defaultGrace)
	name := text("1 to 63 of a-z, 0-9 and, inside, `.` `-` `_`", stringplanmodifier.RequiresReplace())
	name.Optional, name.Required = false, true
	resp.Schema = schema.Schema{
		MarkdownDescription: "A key with which nodes join the mesh, or a service calls applications. Its secret " +
			"half is never in the state or in a plan, unless it demands a token (`issuer`): then it is no secret.",
		Attributes: map[string]schema.Attribute{
			"id":         found("Id of the key that is in force now"),
			"public_key": found("Its public half, in hex"),
			"expires_at": found("When it expires"),
			"name":       name,
			"grants":     set("Roles that its nodes may have: `control`, `proxy`, `aggregator`. Or set `service`"),
			"service": text("The `iapmesh_service` that can call applications with the key. Then no node can join "+
				"with it", stringplanmodifier.RequiresReplace()),
			"regions": set("Regions in which its nodes may be, or whose nodes its service may call. Default: any"),
			"routes": text("Routes that its nodes may serve, or that its service may call: names, prefixes ending "+
				"in `*`, `tag:KEY=VALUE`, separated by commas. Default: all", stringplanmodifier.RequiresReplace()),
			"private": schema.BoolAttribute{Optional: true,
				MarkdownDescription: "`true`: its nodes get only the secrets of their region, and serve only other " +
					"proxies. Needs `grants = [\"proxy\"]`, `regions` and `routes`. These regions stay private for good",
				PlanModifiers: []planmodifier.Bool{boolplanmodifier.RequiresReplace()}},
			"source_cidrs": set("Networks from which its nodes may join, or its service may call. Default: any"),
			"max_uses": number("How many nodes can join with it. `0`: no limit. Default: `1`",
				int64planmodifier.RequiresReplace()),
			"max_active": number("How many of its nodes can be active at the same time. Default: `0`, no limit",
				int64planmodifier.RequiresReplace()),
			"replace_after": text("A node that joins replaces a node of this key with the same name and region that "+
				"has been silent for this time, such as `5m`. Default: never", sameDuration{},
				stringplanmodifier.RequiresReplace()),
			"leave_after": text("A node of this key whose only role is proxy leaves the mesh when it has been "+
				"silent for this time: such as `10m` for autoscaling, or `120d` with `private`. Default: after "+
				"seven days", sameDuration{},
				stringplanmodifier.RequiresReplace()),
			"issuer": text("A node also needs a token of this OpenID Connect issuer, such as Kubernetes, GCP or AWS. "+
				"The key alone then admits nobody. Needs `claims`", stringplanmodifier.RequiresReplace()),
			"claims": schema.MapAttribute{Optional: true, ElementType: types.SetType{ElemType: types.StringType},
				MarkdownDescription: "The claims that the token must have, each with one of the values. A value " +
					"may end in `/*` or `:*`",
				PlanModifiers: []planmodifier.Map{mapplanmodifier.RequiresReplace()}},
			"jwks": text("The issuer's public keys, as a JSON Web Key Set. Default: control nodes fetch them",
				stringplanmodifier.RequiresReplace()),
			"issuer_ca": text("The CA of the issuer's server, as PEM. Default: the system's CAs",
				stringplanmodifier.RequiresReplace()),
			"audience": found("With `issuer`: the audience that tokens must have"),
			"key": found("With `issuer`, and without `key_wo` and `rotator`: the key, `iapj_…`, for `join.key.text`. " +
				"It is no secret. Null after an import"),
			"ttl": ttl,
			"key_wo": schema.StringAttribute{Optional: true, WriteOnly: true, Sensitive: true,
				MarkdownDescription: "The key, `iapk_…`, as the secret store returns it. Only its public half is " +
					"sent to the mesh"},
			"key_wo_version": number("Required with `key_wo`. Raise it to replace that key, or `key`. Start with 1, " +
				"which an import assumes"),
			"rotator": text("The control node that makes each key and stores its secret. Its `node.yaml` must name " +
				"this key and a `secret_store` below `rotate`"),
			"rotate_every": text("How often it replaces the key. Required with `rotator`", sameDuration{}),
			"rotate_grace": grace,
		}}
}

// sameDuration plans no change if a duration is only written in another way.
type sameDuration struct{}

func (sameDuration) Description(context.Context) string {
	return "60m is the same as 1h"
}

func (d sameDuration) MarkdownDescription(ctx context.Context) string { return d.Description(ctx) }

func (sameDuration) PlanModifyString(
	_ context.Context, req planmodifier.StringRequest, resp *planmodifier.StringResponse,
) {
	if !req.StateValue.IsNull() && duration(req.StateValue) == duration(resp.PlanValue) &&
		duration(resp.PlanValue) != 0 {
		resp.PlanValue = req.StateValue
	}
}

// attributes are those of a resource. They may be unknown.
func attributes(raw tftypes.Value) map[string]tftypes.Value {
	var out map[string]tftypes.Value
	if err := raw.As(&out); err != nil {
		return nil // the resource does not exist
	}
	return out
}

// ValidateConfig checks everything but key_wo, which is often known only when the key is stored: whatever the
// mesh would refuse is refused before that.
func (*provisioningKey) ValidateConfig(
	ctx context.Context, req framework.ValidateConfigRequest, resp *framework.ValidateConfigResponse,
) {
	config := attributes(req.Config.Raw)
	for name, v := range config {
		if name != "key_wo" && !v.IsFullyKnown() {
			return
		}
	}
	var m keyModel
	resp.Diagnostics.Append(req.Config.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() {
		return
	}
	for _, d := range []struct {
		name string
		text types.String
	}{{"ttl", m.TTL}, {"rotate_every", m.RotateEvery}, {"rotate_grace", m.RotateGrace},
		{"replace_after", m.ReplaceAfter}, {"leave_after", m.LeaveAfter}} {
		if v, err := units.Duration(d.text.ValueString()); !d.text.IsNull() && (err != nil || v < 0) {
			resp.Diagnostics.AddAttributeError(path.Root(d.name), "Invalid "+d.name, "Write it as 30m, 8h or 720h")
		}
	}
	switch {
	case !m.Private.IsNull() && !m.Private.ValueBool(): // else a change from null to false would replace the key
		resp.Diagnostics.AddAttributeError(path.Root("private"), "Invalid private",
			"Write true, or leave it out (null).")
	case m.KeyWO.IsNull() && m.Rotator.IsNull() && !m.makesKey():
		resp.Diagnostics.AddError("There is no key", "Set rotator, and a control node makes the key. Or set "+
			"key_wo and key_wo_version. Or set issuer and claims.")
	case m.KeyWO.IsNull() != m.KeyWOVersion.IsNull() && !m.makesKey():
		resp.Diagnostics.AddError("Incomplete key", "key_wo and key_wo_version go together.")
	case m.Rotator.IsNull() != m.RotateEvery.IsNull():
		resp.Diagnostics.AddError("Incomplete schedule", "rotator and rotate_every go together.")
	}
	example, err := keyring.GenerateKey([32]byte{}, nil)
	if err == nil {
		_, err = m.request(example.PublicKey())
	}
	if err != nil {
		resp.Diagnostics.AddError("Invalid provisioning key", strings.ReplaceAll(err.Error(), "route_selector",
			"routes"))
	}
}

// ModifyPlan says what a new key changes, and refuses a new scope for the same key.
func (*provisioningKey) ModifyPlan(
	ctx context.Context, req framework.ModifyPlanRequest, resp *framework.ModifyPlanResponse,
) {
	if req.Plan.Raw.IsNull() || req.State.Raw.IsNull() {
		return
	}
	old, plan := attributes(req.State.Raw), attributes(req.Plan.Raw)
	if attributes(req.Config.Raw)["key_wo"].IsNull() { // its rotator makes a new key whenever one is needed
		if !plan["key_wo_version"].IsKnown() {
			resp.Diagnostics.Append(resp.Plan.SetAttribute(ctx, path.Root("key_wo_version"), types.Int64Null())...)
		}
		version := attributes(req.Config.Raw)["key_wo_version"] // of a key that is made here
		if !plan["rotator"].Equal(old["rotator"]) || !version.IsNull() && !version.Equal(old["key_wo_version"]) {
			unknownKey(ctx, resp)
		}
		return
	}
	if !plan["key_wo_version"].Equal(old["key_wo_version"]) {
		unknownKey(ctx, resp)
		return
	}
	for _, name := range scope {
		if plan[name].IsFullyKnown() && !plan[name].Equal(old[name]) {
			resp.Diagnostics.AddAttributeError(path.Root(name), "A key keeps its "+name,
				"This needs a new key: also raise key_wo_version, and the version of the secret that key_wo is read "+
					"from.")
		}
	}
}

func unknownKey(ctx context.Context, resp *framework.ModifyPlanResponse) {
	for _, name := range []string{"id", "public_key", "expires_at", "key"} {
		resp.Diagnostics.Append(resp.Plan.SetAttribute(ctx, path.Root(name), types.StringUnknown())...)
	}
}
