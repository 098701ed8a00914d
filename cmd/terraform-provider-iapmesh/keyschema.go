package main

import (
	"context"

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

	ttl := text("How long the key is valid, such as `8h` or `720h`. Default: `24h`, or `2160h` for a "+
		"service. A change applies to the next `key_wo_version`", stringplanmodifier.UseStateForUnknown(), sameDuration{})
	ttl.Computed = true
	grace := text("How long the old key remains valid after a rotation", sameDuration{})
	grace.Computed, grace.Default = true, stringdefault.StaticString(defaultGrace)
	name := text("1 to 63 characters: a-z and 0-9, with `.`, `-` or `_` "+
		"between them", stringplanmodifier.RequiresReplace())
	name.Optional, name.Required = false, true

	resp.Schema = schema.Schema{
		MarkdownDescription: "A key that nodes use to join the mesh, or that a service uses to call " +
			"applications. The secret is never stored in the state or in a plan. The exception is a key that " +
			"requires a platform token (`issuer`), which is not secret.",
		Attributes: map[string]schema.Attribute{
			"id":         found("ID of the current key"),
			"public_key": found("The public key, in hex"),
			"expires_at": found("When the key expires"),
			"name":       name,
			"grants": set("Roles that the key's nodes may have: `control`, `proxy`, `aggregator`. Set either " +
				"this or `service`"),
			"service": text("The `iapmesh_service` that can call applications with the key. Nodes cannot join with "+
				"a service key", stringplanmodifier.RequiresReplace()),
			"regions": set("Regions that the key's nodes may join, or whose nodes its service may call. Default: any"),
			"routes": text("Routes that its nodes may serve, or that its service may call: names, prefixes ending "+
				"in `*`, `tag:KEY=VALUE`, separated by commas. Default: all", stringplanmodifier.RequiresReplace()),
			"private": schema.BoolAttribute{Optional: true,
				MarkdownDescription: "If `true`, the key's nodes receive only their own region's secrets and serve " +
					"only other proxies. Requires `grants = [\"proxy\"]`, `regions` and `routes`. These regions stay " +
					"private permanently",
				PlanModifiers: []planmodifier.Bool{boolplanmodifier.RequiresReplace()}},
			"source_cidrs": set("Networks from which its nodes may join, or its service may call. Default: any"),
			"max_uses": number("How many nodes can join with the key, or `0` for no limit. Default: `1`",
				int64planmodifier.RequiresReplace()),
			"max_active": number("How many of its nodes can be active at the same time. Default: `0`, no limit",
				int64planmodifier.RequiresReplace()),
			"replace_after": text("A joining node replaces a node with the same key, name and region that has been "+
				"silent for this long, such as `5m`. Default: never", sameDuration{},
				stringplanmodifier.RequiresReplace()),
			"leave_after": text("Removes this key's proxy-only nodes from the mesh after they have been silent for "+
				"this long, such as `10m` for autoscaling or `120d` with `private`. Default: seven days", sameDuration{},
				stringplanmodifier.RequiresReplace()),
			"issuer": text("Requires a joining node to also present a token from this OpenID Connect issuer, such "+
				"as Kubernetes, GCP or AWS, so the key alone is not enough to join. "+
				"Requires `claims`", stringplanmodifier.RequiresReplace()),
			"claims": schema.MapAttribute{Optional: true, ElementType: types.SetType{ElemType: types.StringType},
				MarkdownDescription: "The claims that the token must have, each with one of the values. A value " +
					"may end in `/*` or `:*`",
				PlanModifiers: []planmodifier.Map{mapplanmodifier.RequiresReplace()}},
			"jwks": text("The issuer's public keys, as a JSON Web Key Set. Default: control nodes fetch them",
				stringplanmodifier.RequiresReplace()),
			"issuer_ca": text("The CA of the issuer's server, as PEM. Default: the system's CAs",
				stringplanmodifier.RequiresReplace()),
			"audience": found("With `issuer`: the audience that tokens must have"),
			"key": found("The key (`iapj_…`) to use as `join.key.text`. Set only with `issuer` and without " +
				"`key_wo` or `rotator`. It is not secret. Null after an import"),
			"ttl": ttl,
			"key_wo": schema.StringAttribute{Optional: true, WriteOnly: true, Sensitive: true,
				MarkdownDescription: "The key, `iapk_…`, as the secret store returns it. Only its public half is " +
					"sent to the mesh"},
			"key_wo_version": number("Required with `key_wo`. Increment it to replace `key_wo` or `key`. Start " +
				"with 1, the value that an import assumes"),
			"rotator": text("The control node that generates each key and stores its secret. Its `node.yaml` must " +
				"list this key and a `secret_store` under `rotate`"),
			"rotate_every": text("How often the rotator replaces the key. Required with `rotator`", sameDuration{}),
			"rotate_grace": grace,
		}}
}

// sameDuration is a plan modifier that suppresses the diff between equal durations, such as 60m and 1h.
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

// attributes returns the attributes of an object by name. Their values may be unknown.
func attributes(raw tftypes.Value) map[string]tftypes.Value {
	var out map[string]tftypes.Value
	if err := raw.As(&out); err != nil {
		return nil // the resource does not exist
	}
	return out
}

// ValidateConfig validates every attribute except key_wo, which is often unknown until the key has been
// stored. This way, a configuration that the mesh would reject fails before the key is stored.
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
			resp.Diagnostics.AddAttributeError(path.Root(d.name), "Invalid "+d.name, "Use a duration such as "+
				"30m, 8h or 720h")
		}
	}

	switch {
	// Reject false, because changing null to false would replace the key.
	case !m.Private.IsNull() && !m.Private.ValueBool():
		resp.Diagnostics.AddAttributeError(path.Root("private"), "Invalid private",
			"Set it to true, or omit it (null).")
	case m.KeyWO.IsNull() && m.Rotator.IsNull() && !m.makesKey():
		resp.Diagnostics.AddError("Missing key source", "Set rotator to have a control node generate the key, or "+
			"set key_wo and key_wo_version, or set issuer and claims.")
	case m.KeyWO.IsNull() != m.KeyWOVersion.IsNull() && !m.makesKey() && !m.hasGeneratedVersion():
		resp.Diagnostics.AddError("Incomplete key", "key_wo and key_wo_version must be set together.")
	case m.Rotator.IsNull() != m.RotateEvery.IsNull():
		resp.Diagnostics.AddError("Incomplete schedule", "rotator and rotate_every must be set together.")
	}

	example, err := keyring.GenerateKey([32]byte{}, nil)
	if err == nil {
		_, err = m.request(example.PublicKey())
	}
	if err != nil {
		resp.Diagnostics.AddError("Invalid provisioning key", err.Error())
	}
}

// hasGeneratedVersion reports whether m looks like the configuration that -generate-config-out writes for an
// imported key with a rotator, which has key_wo_version but no key_wo. An import always sets key_wo_version,
// because it cannot tell whether the configuration will have key_wo.
func (m *keyModel) hasGeneratedVersion() bool {
	return m.KeyWO.IsNull() && !m.Rotator.IsNull() && m.KeyWOVersion.ValueInt64() == 1
}

// ModifyPlan implements resource.ResourceWithModifyPlan.
func (r *provisioningKey) ModifyPlan(
	ctx context.Context, req framework.ModifyPlanRequest, resp *framework.ModifyPlanResponse,
) {
	if req.Plan.Raw.IsNull() || req.State.Raw.IsNull() {
		return
	}

	planNewKey(ctx, req, resp)
	if !resp.Diagnostics.HasError() {
		r.warnOfPlannedScope(ctx, req, &resp.Diagnostics)
	}
}

// planNewKey marks the attributes that a new key will change as unknown. It rejects a change of scope that
// comes without a new key.
func planNewKey(ctx context.Context, req framework.ModifyPlanRequest, resp *framework.ModifyPlanResponse) {
	old, plan := attributes(req.State.Raw), attributes(req.Plan.Raw)
	if attributes(req.Config.Raw)["key_wo"].IsNull() { // new keys are generated whenever they are needed
		if !plan["key_wo_version"].IsKnown() {
			resp.Diagnostics.Append(resp.Plan.SetAttribute(ctx, path.Root("key_wo_version"), types.Int64Null())...)
		}
		version := attributes(req.Config.Raw)["key_wo_version"] // set only if the provider generates the key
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
			resp.Diagnostics.AddAttributeError(path.Root(name), "Cannot change a key's "+name,
				"This change requires a new key: also increment key_wo_version and the version of the secret that "+
					"key_wo is read from.")
		}
	}
}

func unknownKey(ctx context.Context, resp *framework.ModifyPlanResponse) {
	for _, name := range []string{"id", "public_key", "expires_at", "key"} {
		resp.Diagnostics.Append(resp.Plan.SetAttribute(ctx, path.Root(name), types.StringUnknown())...)
	}
}
