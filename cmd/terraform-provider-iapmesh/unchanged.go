package main

import (
	"bytes"
	"context"
	"encoding/json"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-go/tfprotov6"

	"github.com/iapmesh/iapmesh/node/resource"
)

// planUnchanged plans a mesh.yaml resource whose configuration equals its state, as most resources in a plan
// do. It returns nil for any other request. The response is the same as from configured.ModifyPlan, but skips
// the framework, whose work grows with the square of the number of attributes.
func (s *server) planUnchanged(
	ctx context.Context, req *tfprotov6.PlanResourceChangeRequest,
) *tfprotov6.PlanResourceChangeResponse {
	c := s.kinds.ofType(req.TypeName)
	if c == nil || !sameValue(req.Config, req.PriorState) || !sameValue(req.ProposedNewState, req.PriorState) ||
		!needsNoClaim(req.PriorPrivate) {
		return nil
	}

	ref := resource.Ref{Kind: c.kind}
	state, err := req.PriorState.Unmarshal(c.schema.Type().TerraformType(ctx))
	if err != nil || state.IsNull() || attributes(state)["name"].As(&ref.Name) != nil {
		return nil // the framework reports the error
	}

	var diags diag.Diagnostics
	if s.mesh.isPlanning() {
		s.mesh.plan.noteKept(ref, &diags)
	}

	resp := &tfprotov6.PlanResourceChangeResponse{PlannedState: req.PriorState, PlannedPrivate: req.PriorPrivate}
	for _, d := range diags {
		severity := tfprotov6.DiagnosticSeverityWarning
		if d.Severity() == diag.SeverityError {
			severity = tfprotov6.DiagnosticSeverityError
		}
		resp.Diagnostics = append(resp.Diagnostics,
			&tfprotov6.Diagnostic{Severity: severity, Summary: d.Summary(), Detail: d.Detail()})
	}
	return resp
}

func sameValue(a, b *tfprotov6.DynamicValue) bool {
	return a != nil && b != nil && len(a.MsgPack) > 0 && bytes.Equal(a.MsgPack, b.MsgPack)
}

// needsNoClaim reports whether a private state, as the framework encodes it, shows that the resource is not
// waiting for an owner after an import.
func needsNoClaim(private []byte) bool {
	var values map[string][]byte
	var o ownership
	return json.Unmarshal(private, &values) == nil && json.Unmarshal(values[ownershipKey], &o) == nil &&
		!o.Unclaimed
}
