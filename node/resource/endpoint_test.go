package resource_test

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

func TestMCPToolRulesWithoutEndpointPathCauseWarning(t *testing.T) {
	t.Parallel()
	const (
		allow = "\nallow: [{anyone: true, tools: [a]}]"
		deny  = "\nallow: [{anyone: true}]\ndeny: [{tools: [a]}]"
		cedar = "\n---\nkind: Policy\nname: p\n" +
			`cedar: '@id("id") permit(principal, action, resource) unless { context has tool && context.tool != "a" };'`
		says = "Route/t: the route does not specify an MCP endpoint"
	)

	for _, c := range []struct {
		route, changed string
		warned         bool
	}{
		{"mcp: {}" + allow, "Route", true},
		{"mcp: {}\npath: /" + allow, "Route", true},
		{"mcp: {}" + deny, "Route", true},
		{"mcp: {}" + cedar, "Route", true},
		{"mcp: {}" + cedar, "Policy", true},
		{"mcp: {}" + allow, "Policy", true}, // the route is already stored, and still gets the warning
		{"mcp: {}" + cedar, "Zone", true},
		{"mcp: {}\npath: /mcp" + allow + cedar, "Route", false},
		{"mcp: {at_root: true}" + allow + cedar, "Route", false},
		{"mcp: {}\nallow: [{anyone: true}]", "Route", false},
	} {
		config, docs := compileText(t, toolRoute+c.route)
		warnings, err := config.Review(docs, func(ref resource.Ref) bool { return ref.Kind == c.changed }, nil)
		if err != nil || strings.Contains(fmt.Sprint(warnings, err), says) != c.warned {
			t.Errorf("case %+v: Review = %q, error %v; want no error and the endpoint warning: %v", c, warnings, err, c.warned)
		}
		if got := fmt.Sprint(config.RuleWarnings()); strings.Contains(got, says) != c.warned {
			t.Errorf("case %+v: RuleWarnings = %s, want the endpoint warning: %v", c, got, c.warned)
		}
	}
}

func TestMCPAtRootCannotBeCombinedWithPath(t *testing.T) {
	t.Parallel()
	_, err := resource.Parse("mesh.yaml", []byte(toolRoute+"path: /mcp\nmcp: {at_root: true}"))
	if err == nil || !strings.Contains(err.Error(), "mcp.at_root: cannot be used with path") {
		t.Errorf("Parse: got error %v, want \"mcp.at_root: cannot be used with path\"", err)
	}
}

func TestDenialOfSubpathOfMCPEndpointReportsEndpointCondition(t *testing.T) {
	t.Parallel()
	config, _ := compileText(t, toolRoute+"path: /mcp\nmcp: {}\nallow: [{anyone: true, tools: [a]}]")
	r := &policy.Request{Anonymous: true, Route: "t", Method: "GET", Host: "t.example.com", Path: "/mcp/export",
		Region: "eu", SourceIP: netip.MustParseAddr("192.0.2.1"), Now: time.Unix(1, 0)}

	const want = "at path /mcp or /mcp/mcp, the endpoint for its tools"
	if _, missing := config.Policy.Nearest(r); missing != want {
		t.Errorf("missing condition from Nearest = %q, want %q", missing, want)
	}

	got, err := config.Policy.Explain(r)
	if err != nil || got.Decision.Allow || len(got.Checks) != 1 || !slices.ContainsFunc(got.Checks[0].Conditions,
		func(c policy.Condition) bool { return c.Text == want && !c.Met }) {
		t.Errorf("Explain = %+v, error %v; want a denial with one check whose endpoint condition is not met", got, err)
	}
}
