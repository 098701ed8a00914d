package main

import (
	"encoding/json"
	"testing"

	"github.com/hashicorp/terraform-plugin-go/tfprotov6"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// planRequest returns a request to plan the route "wiki", whose title changes from before to after.
func planRequest(t *testing.T, s *server, o ownership, before, after string) *tfprotov6.PlanResourceChangeRequest {
	t.Helper()
	c := s.kinds["Route"]()
	encode := func(title string) *tfprotov6.DynamicValue {
		typed := must.Get(valueOf(c.fullType, map[string]any{"name": "wiki", "title": title,
			"hosts": []any{"wiki.example.com"}, "upstreams": []any{map[string]any{"url": "http://127.0.0.1:1"}}}))
		state := c.stateOf(typed, tftypes.NewValue(c.fullType, nil))
		return new(must.Get(tfprotov6.NewDynamicValue(state.Type(), state)))
	}

	private := must.Get(json.Marshal(map[string][]byte{ownershipKey: must.Get(json.Marshal(o))}))
	return &tfprotov6.PlanResourceChangeRequest{TypeName: "iapmesh_route", PriorPrivate: private,
		PriorState: encode(before), Config: encode(after), ProposedNewState: encode(after)}
}

func TestUnchangedResourceGetsSamePlanAsFromFramework(t *testing.T) {
	s := newServer().(*server)
	req := planRequest(t, s, ownership{Owner: "a"}, "Wiki", "Wiki")

	got, want := s.planUnchanged(t.Context(), req), must.Get(s.ProviderServer.PlanResourceChange(t.Context(), req))

	if got == nil || len(got.Diagnostics)+len(want.Diagnostics) > 0 {
		t.Fatalf("got %+v, and %+v from the framework; want two plans without diagnostics", got, want)
	}
	stateType := s.kinds["Route"]().schema.Type().TerraformType(t.Context())
	if !must.Get(got.PlannedState.Unmarshal(stateType)).Equal(must.Get(want.PlannedState.Unmarshal(stateType))) ||
		string(got.PlannedPrivate) != string(want.PlannedPrivate) {
		t.Errorf("plan = %+v, want %+v", got, want)
	}
}

func TestChangedOrUnclaimedResourceIsPlannedByFramework(t *testing.T) {
	s := newServer().(*server)
	omitted := planRequest(t, s, ownership{Owner: "a"}, "Wiki", "")
	omitted.ProposedNewState = omitted.PriorState // as for a computed attribute that the configuration omits

	for name, req := range map[string]*tfprotov6.PlanResourceChangeRequest{
		"changed":   planRequest(t, s, ownership{Owner: "a"}, "Wiki", "Docs"),
		"omitted":   omitted,
		"unclaimed": planRequest(t, s, ownership{Unclaimed: true}, "Wiki", "Wiki"),
	} {
		if got := s.planUnchanged(t.Context(), req); got != nil {
			t.Errorf("%s: planUnchanged = %+v, want nil", name, got)
		}
	}
}

func TestUnchangedRouteFailsPlanThatReliesOnItsDeletion(t *testing.T) {
	s := newServer().(*server)
	s.mesh = new(mesh)
	s.mesh.plan.expectedGone = map[resource.Ref][]error{{Kind: "Route", Name: "wiki"}: {fault.New(fault.Invalid, "exposed")}}

	got := must.Get(s.PlanResourceChange(t.Context(), planRequest(t, s, ownership{Owner: "a"}, "Wiki", "Wiki"))).Diagnostics

	if len(got) != 1 || got[0].Severity != tfprotov6.DiagnosticSeverityError || got[0].Detail != "exposed" {
		t.Errorf("diagnostics = %+v, want the leader's refusal as an error", got)
	}
}
