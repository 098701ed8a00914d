package resource_test

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

const toolRoute = "kind: Route\nname: t\nhosts: [t.example.com]\nupstreams: [{url: 'http://10.0.0.9:8080'}]\n"

func TestToolAndAccountRulesRequireMatchingProtocol(t *testing.T) {
	t.Parallel()
	for fields, refused := range map[string]string{
		"mcp: {}\nallow: [{anyone: true, tools: [a]}]\ndeny: [{tools: b}]": "",
		"allow: [{anyone: true}, {anyone: true, tools: [a]}]":              "allow[1]: tools: only a route with mcp",
		"deny: [{tools: [a]}]":                        "deny[0]: tools: only a route with mcp",
		"mcp: {}\ndeny: [{accounts: [root]}]":         "deny[0]: accounts: only a route with ssh",
		"mcp: {}\nallow: [{anyone: true, tools: []}]": "tools",
		"mcp: {}\nallow: [{anyone: true, tools: }]":   "tools",
	} {
		_, err := resource.Parse("mesh.yaml", []byte(toolRoute+fields))
		if (err != nil) != (refused != "") || !strings.Contains(fmt.Sprint(err), refused) {
			t.Errorf("%s: got error %v, want %q (empty means no error)", fields, err, refused)
		}
	}
}

func compileText(t *testing.T, text string) (*resource.Configuration, []resource.Document) {
	t.Helper()
	docs, err := resource.Parse("mesh.yaml", []byte(text))
	if err != nil {
		t.Fatal(err)
	}
	config, err := resource.Compile(docs, nil)
	if err != nil {
		t.Fatal(err)
	}
	return config, docs
}

func TestReviewFlagsCedarThatReadsUnavailableContext(t *testing.T) {
	t.Parallel()
	const one, zone = `resource == Route::"t"`, `resource in Zone::"z"`
	for _, c := range []struct {
		route, scope, attribute, changed string
		refused                          bool
		says                             string
	}{
		{"mcp: {}", one, "tool", "Policy", false, ""},
		{"mcp: {}\nzone: z", zone, "tool", "Policy", false, ""},
		{"mcp: {}", "resource", "tool", "Policy", false, ""},
		{"", one, "tool", "Policy", true, "Policy/p: id reads context.tool, but Route/t has none"},
		{"", one, "tool", "Route", true, "Route/t has none"}, // the change removed mcp from the route
		{"", one, "tool", "Zone", false, "Route/t has none"},
		{"mcp: {}", one, "account", "Policy", true, "reads context.account"},
		{"mcp: {}", zone, "tool", "Policy", false, "none of its routes has one"},
		{"", "resource", "tool", "Route", false, "none of its routes has one"},
	} {
		config, docs := compileText(t, toolRoute+c.route+"\n---\nkind: Zone\nname: z\n---\nkind: Policy\nname: p\n"+
			`cedar: '@id("id") forbid(principal, action, `+c.scope+") when { context has "+c.attribute+" };'")
		warnings, err := config.Review(docs, func(ref resource.Ref) bool { return ref.Kind == c.changed }, nil)
		said := fmt.Sprint(warnings, err)
		if (err != nil) != c.refused || !strings.Contains(said, c.says) || c.says == "" && len(warnings) > 0 {
			t.Errorf("case %+v: Review = %s, want refused = %v and the text %q", c, said, c.refused, c.says)
		}
	}
}

// Tool calls that arrive through the plain route are not inspected, and the server may treat /mcp.json as
// /mcp.
func TestPlainRouteCannotReachMCPEndpointViaFormatSuffix(t *testing.T) {
	t.Parallel()
	config, _ := compileText(t, toolRoute+"allow: [{anyone: true}]\n---\n"+
		strings.Replace(toolRoute, "name: t", "name: m", 1)+"path: /mcp\nmcp: {}\nallow: [{anyone: true, tools: [a]}]")
	for path, want := range map[string]bool{"/mcp": true, "/mcp.json": false, "/other.json": true} {
		r := policy.Request{Anonymous: true, Method: "POST", Host: "t.example.com", Path: path, Region: "eu",
			SourceIP: netip.MustParseAddr("192.0.2.1"), Now: time.Unix(1, 0)}
		if d := config.Decide(config.Match(r.Host, path), r, nil); d.Allow != want {
			t.Errorf("%s: wrong access decision (reason %q), want Allow = %v", path, d.Reason, want)
		}
	}
}
