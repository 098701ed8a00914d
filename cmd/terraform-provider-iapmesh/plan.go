package main

import (
	"context"
	"encoding/json"
	"maps"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	framework "github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	meshdiag "github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
)

// ValidateConfig validates the resource in isolation, with the mesh's own checks. Terraform calls it again
// during plan and apply, when more values are known.
func (c *configured) ValidateConfig(
	_ context.Context, req framework.ValidateConfigRequest, resp *framework.ValidateConfigResponse,
) {
	config, problems := c.typed(req.Config.Raw)
	if len(problems) == 0 && config.IsFullyKnown() {
		doc, err := documentOf(c.kind, config)
		if err == nil {
			err = doc.Check()
		}
		problems = fault.List(err)
	}
	c.refuse(problems, &resp.Diagnostics)
	if len(problems) > 0 {
		return
	}
	c.warnOfText(config, &resp.Diagnostics)

	// Only warn, because validation has no state and cannot tell whether the mesh already has the resource in
	// this form.
	var texts []string
	for _, mistake := range c.mistakes(config) {
		texts = append(texts, meshdiag.WithoutLocation(mistake))
	}
	if len(texts) > 0 {
		resp.Diagnostics.AddWarning("The mesh refuses to create or change this "+c.kind,
			strings.Join(texts, "\n\n"))
	}
}

// warnOfText shows warnings about how the resource is written. The leader cannot give them, because it
// receives only the canonical form.
func (c *configured) warnOfText(config tftypes.Value, diags *diag.Diagnostics) {
	text, err := textOf(c.kind, config)
	if err != nil {
		return // some values are still unknown
	}

	// Without a file name, the warnings omit their positions in the generated JSON.
	if texts := resource.FileWarnings("", text); len(texts) > 0 {
		diags.AddWarning("A value of this "+c.kind+" has no effect", strings.Join(texts, "\n\n"))
	}
}

// rootOfPath returns "upstreams" for "upstreams[0].url".
func rootOfPath(field string) string { return field[:strings.IndexAny(field+".", ".[")] }

func (c *configured) refuse(problems []error, diags *diag.Diagnostics) {
	for _, problem := range problems {
		name, text := rootOfPath(meshdiag.Field.In(problem)), meshdiag.WithoutLocation(problem)
		if _, ok := c.schema.Attributes[name]; ok {
			diags.AddAttributeError(path.Root(name), "Invalid "+name, text)
		} else {
			diags.AddError("Invalid "+c.kind, text)
		}
	}
}

// mistakes returns the errors for which the mesh would reject a new or changed resource, such as an invalid
// name. It checks only the known parts of the typed value v.
func (c *configured) mistakes(v tftypes.Value) []error {
	var doc resource.Document
	fields, err := plain(v)
	if err == nil {
		doc.JSON, err = json.Marshal(fields)
	}
	if err == nil {
		doc.Spec, err = resource.NewSpec(c.kind)
	}
	if err != nil || json.Unmarshal(doc.JSON, doc.Spec) != nil {
		return nil // ValidateConfig reports the error once all values are known
	}
	// Ignore warnings and NotFound errors: they depend on other resources, which only the leader knows.
	_, err = new(resource.Configuration).Review([]resource.Document{doc},
		func(resource.Ref) bool { return true }, nil)
	return slices.DeleteFunc(fault.List(err), func(e error) bool { return fault.Is(e, fault.NotFound) })
}

// ModifyPlan implements resource.ResourceWithModifyPlan. Most unchanged resources do not reach it: see
// planUnchanged.
func (c *configured) ModifyPlan(
	ctx context.Context, req framework.ModifyPlanRequest, resp *framework.ModifyPlanResponse,
) {
	if req.Plan.Raw.IsNull() {
		if c.mesh.isPlanning() {
			ref, o := c.refOf(ctx, req.State, &resp.Diagnostics), loadOwnership(ctx, req.Private, &resp.Diagnostics)
			o.Outlives = c.mesh.plan.showDeletion(ctx, ref, o.Owner, &resp.Diagnostics)
			if canHaveForbids(ref) {
				c.mesh.plan.warnOfRestored(ctx, &resp.Diagnostics)
			}
			o.HandedOver = c.mesh.plan.handsOver(ctx, ref)
			o.save(ctx, resp.Private, &resp.Diagnostics)
		}
		return
	}

	config, _ := c.typed(req.Config.Raw) // ValidateConfig has already reported any errors
	if req.State.Raw.IsNull() || !c.mayStay(req.State.Raw, attributes(config)) {
		c.refuse(c.mistakes(config), &resp.Diagnostics)
	}
	plan, postponed := c.settle(req.Plan.Raw, req.Config.Raw, req.State.Raw)
	if postponed {
		allowUnknown(ctx)
	}
	resp.Plan.Raw = plan

	if req.State.Raw.IsNull() {
		o := loadOwnership(ctx, req.Private, &resp.Diagnostics)
		o.Replaced, o.HandedOver, o.Unclaimed = true, false, false
		o.Outlives = nil
		o.save(ctx, resp.Private, &resp.Diagnostics)
	}
	if c.mesh.isPlanning() && !resp.Diagnostics.HasError() {
		c.preview(ctx, req, resp)
	}
	if !req.State.Raw.IsNull() && loadOwnership(ctx, req.Private, &resp.Diagnostics).Unclaimed {
		c.planClaim(ctx, req, resp)
	}
}

// preview adds the leader's dry run of a planned creation, update or rename as warnings.
func (c *configured) preview(
	ctx context.Context, req framework.ModifyPlanRequest, resp *framework.ModifyPlanResponse,
) {
	p, diags := &c.mesh.plan, &resp.Diagnostics
	ref := c.refOf(ctx, tfsdk.State(resp.Plan), diags)
	p.noteRemaining(ref, diags)
	if !req.State.Raw.IsNull() {
		old := c.refOf(ctx, req.State, diags)
		if old == ref {
			p.noteKept(ref, diags)
		} else {
			p.noteRemaining(old, diags)
		}
	}

	if resp.Plan.Raw.Equal(req.State.Raw) {
		return
	}

	ch := change{owner: loadOwnership(ctx, req.Private, diags).Owner}
	var err error
	if !req.State.Raw.IsNull() {
		ch.before, err = c.document(req.State.Raw)
	}
	unknown := unknownAttributes(resp.Plan.Raw)
	if err == nil && len(unknown) == 0 {
		ch.after, err = c.document(resp.Plan.Raw)
	}
	if err != nil {
		warnUnchecked(ref, err.Error(), diags)
		return
	}

	if !ch.creates() && ref.Name != "" && ref != ch.before.Ref() {
		ch.before = p.afterPlannedRenames(ch.before)
		moves := movesAway(ch.before, resp.Plan.Raw)
		if (moves || c.kind != "Route") && p.blocksDeletion(ctx, ch, diags) ||
			moves && p.mustReplaceRoute(ctx, ch, ref, diags) ||
			len(unknown) == 0 && p.mustReplace(ctx, ch, diags) {
			resp.RequiresReplace.Append(path.Root("name"))
			ch = change{after: ch.after}
		}
	}

	switch {
	case len(unknown) > 0:
		p.showUnknown(ref, strings.Join(unknown, ", "), diags)
	case ch.before.Hash == ch.after.Hash, p.showChange(ctx, ch, diags):
		return
	}

	// Warn about literal credentials and public access here, so that these most important warnings appear even
	// without a dry run.
	if c.kind == "Route" {
		route := resource.Route{Name: ref.Name, RequestHeaders: knownStrings(resp.Plan.Raw, "request_headers"),
			Tags: knownStrings(resp.Plan.Raw, "tags")}
		p.report.addSideEffects(ref, finding.Texts(route.CredentialFindings()), diags)
	}
	if c.allowsAnyone(resp.Plan.Raw) && !c.allowsAnyone(req.State.Raw) {
		warnOfPublic([]string{ref.String()}, []string{"The route gains an allow rule with anyone = true, which " +
			"requires no sign-in. The leader has not checked whether other rules restrict it."}, diags)
	}
}

// knownStrings returns the entries of a map attribute of a plan whose values are known.
func knownStrings(plan tftypes.Value, attribute string) map[string]string {
	var values map[string]tftypes.Value
	if attributes(plan)[attribute].As(&values) != nil {
		return nil
	}

	known := map[string]string{}
	for name, v := range values {
		var text string
		if v.As(&text) == nil {
			known[name] = text
		}
	}
	return known
}

// allowsAnyone reports whether a plan or a state is known to have an allow rule with anyone = true.
func (c *configured) allowsAnyone(raw tftypes.Value) bool {
	if c.kind != "Route" || raw.IsNull() {
		return false
	}

	route, _ := c.typed(raw) // ValidateConfig has already reported any errors
	var rules []tftypes.Value
	if attributes(route)["allow"].As(&rules) != nil {
		return false
	}

	return slices.ContainsFunc(rules, func(rule tftypes.Value) bool {
		var anyone bool
		return attributes(rule)["anyone"].As(&anyone) == nil && anyone
	})
}

// movesAway reports whether a route's plan keeps none of its current addresses, judging by the known values.
func movesAway(before resource.Document, plan tftypes.Value) bool {
	route, ok := before.Spec.(*resource.Route)
	if !ok {
		return false
	}

	var prefix string
	var hosts []tftypes.Value
	if attributes(plan)["path"].As(&prefix) != nil || attributes(plan)["hosts"].As(&hosts) != nil {
		return true
	}

	return strings.Trim(prefix, "/") != strings.Trim(route.Path, "/") ||
		!slices.ContainsFunc(hosts, func(v tftypes.Value) bool {
			var host string
			return v.As(&host) == nil && slices.Contains(route.Hosts, strings.ToLower(host))
		})
}

// unknownAttributes lists the attributes of a plan that are not fully known.
func unknownAttributes(plan tftypes.Value) (names []string) {
	for name, v := range attributes(plan) {
		if !v.IsFullyKnown() {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// settle removes purely cosmetic differences from a plan. Each attribute takes its value from the state if
// that is equivalent to the configured value, and from the configuration otherwise.
//
// Terraform plans again during the apply, and requires the same types and known values. So if it is not yet
// certain which of the two forms an attribute will take, settle marks the whole attribute as unknown and
// returns postponed as true.
func (c *configured) settle(plan, config, state tftypes.Value) (_ tftypes.Value, postponed bool) {
	out, prior := maps.Clone(attributes(plan)), attributes(state)
	typed, _ := c.typed(config)

	for name, v := range attributes(config) {
		a, old := c.schema.Attributes[name], prior[name]
		same := func() bool {
			return !old.IsNull() && c.mayStay(state, map[string]tftypes.Value{name: attributes(typed)[name]})
		}
		switch {
		case name == "name": // keep the planned name, which may be the default
		case v.IsNull() && !state.IsNull() && old.IsNull(), // keep the null's type, which outputs depend on
			v.IsNull() && a.IsComputed() && same(): // see canBeEmpty
			out[name] = old
		case v.IsNull():
			out[name] = tftypes.NewValue(typeOf(a), nil)
		case v.IsFullyKnown() && same():
			out[name] = old
		case !v.IsKnown() && !v.Type().Equal(typeOf(a)), // the value may turn out to be an untyped null
			!v.IsFullyKnown() && same() && !canBecome(v, old):
			out[name], postponed = tftypes.NewValue(typeOf(a), tftypes.UnknownValue), true
		default:
			out[name] = v
		}
	}
	return tftypes.NewValue(plan.Type(), out), postponed
}

// mayStay reports whether the resource in state could keep its meaning if the typed values in overrides
// replaced its attributes. It assumes that unknown values will turn out to match the state.
func (c *configured) mayStay(state tftypes.Value, overrides map[string]tftypes.Value) bool {
	old, _ := c.typed(state)
	fields := maps.Clone(attributes(old))
	maps.Copy(fields, overrides)

	next, err := tftypes.Transform(tftypes.NewValue(c.fullType, fields),
		func(p *tftypes.AttributePath, v tftypes.Value) (tftypes.Value, error) {
			if v.IsKnown() {
				return v, nil
			}
			if was := valueAt(old, p); was.Type() != nil {
				return was, nil
			}
			return tftypes.NewValue(v.Type(), nil), nil
		})
	if err != nil {
		return false
	}

	if next.Equal(old) {
		return true
	}
	before, beforeErr := storedDocumentOf(c.kind, old)
	after, afterErr := storedDocumentOf(c.kind, next)
	return beforeErr == nil && afterErr == nil && before.Hash == after.Hash
}

// canBecome reports whether Terraform would accept final as the fully known form of planned.
func canBecome(planned, final tftypes.Value) bool {
	compatible := final.Type().UsableAs(planned.Type())
	_ = tftypes.Walk(planned, func(p *tftypes.AttributePath, v tftypes.Value) (bool, error) { // never fails
		known, actual := v.IsFullyKnown(), valueAt(final, p)
		compatible = compatible && actual.Type() != nil && (!known || v.Equal(actual))
		return compatible && !known, nil
	})
	return compatible
}
