package control_test

import (
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const searchOnly = "allow: [{anyone: true, tools: [search]}]"

func (w *fixture) mcpRoute(fields string) *iapmeshv1.ApplyRequest {
	return apply(w.t, `{kind: Route, name: t, hosts: [t.example.com], upstreams: [{url: "http://app.invalid"}], `+
		"mcp: {}, "+fields+"}")
}

func (w *fixture) opensPath(path string) bool {
	return w.view().Config.Policy.Decide(&policy.Request{Anonymous: true, Route: "t", Method: "POST", Path: path,
		Host: "t.example.com", Region: "eu-west", SourceIP: netip.MustParseAddr("192.0.2.1"),
		Now: w.clock.now()}).Allow
}

func TestStoredMCPRouteWithoutPathOpensOnlyDefaultEndpoints(t *testing.T) {
	t.Parallel()
	w, ref := startRegions(t), resource.Ref{Kind: "Route", Name: "t"}
	reapply := func(fields, warning string, wantHazard bool) {
		t.Helper()
		req := w.mcpRoute(fields)
		warnings := strings.Join(must.Get(w.Apply(t.Context(), "admin/ana", req)).Warnings, "\n")
		if !w.opensPath("/mcp") || w.opensPath("/api/v1") || !strings.Contains(warnings, warning) {
			t.Errorf("route with %q: want only /mcp open, and the warning %q; got %q", fields, warning, warnings)
		}

		closed := slices.ContainsFunc(w.view().Config.Hazards(),
			func(h resource.Hazard) bool { return h.Code == diag.FindingMCPAllPaths && h.Closes() })
		if closed != wantHazard {
			t.Errorf("route with %q: hazard = %t, want %t", fields, closed, wantHazard)
		}

		// Terraform's plan is empty if it reads back the spec that it sent.
		got := must.Get(w.Resources(t.Context(), ref.Kind, ref.Name))
		if !slices.Equal(got.Resources[0].Spec, req.Resources[0].Spec) {
			t.Errorf("stored spec = %s, want the spec that was sent", got.Resources[0].Spec)
		}
	}

	stored := w.mcpRoute(searchOnly).Resources[0] // as release 0.4 wrote it
	hash := resource.HashOf(ref, stored.Spec)
	w.write(state.PutBlob(hash, stored), state.PutManifest(&iapmeshv1.Manifest{
		Entries: []*iapmeshv1.ManifestEntry{{Kind: ref.Kind, Name: ref.Name, Hash: hash[:]}}}))
	reapply(searchOnly, "stored without an MCP endpoint", true)

	reapply(searchOnly+", deny: [{tools: [drop]}]", "can allow requests only at / and /mcp", false)
}
