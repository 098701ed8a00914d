package access_test

import (
	"flag"
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/testkit/must"
)

var globalPolicies = flag.Int("global-policies", 100, "how many policies of BenchmarkGlobalPolicies apply to every route")

// globalShapes are kinds of policy that apply to every route. N stands for a number.
var globalShapes = []struct{ name, cedar string }{
	{"groups", `forbid (principal in Group::"okta/barredN", action, resource);`},
	{"paths", `forbid (principal, action, resource) when { context.http.path like "/xN/*" };`},
	{"groups-on-paths", `forbid (principal in Group::"okta/barredN", action, resource) when { context.http.path like "/xN/*" };`},
	{"permits", `permit (principal in Group::"okta/adminsN", action, resource) when { context.http.path like "/xN/*" };`},
	{"reserved-paths", `forbid (principal, action, resource) when { context.http.path like "/xN/*" } unless { principal in Group::"okta/adminsN" };`},
	{"networks", `forbid (principal in Group::"okta/barredN", action, resource) unless { context.session.ip.isInRange(ip("10.N.0.0/16")) };`},
	{"emails", `forbid (principal, action in Action::"write", resource) when { principal has email && principal.email == "userN@example.com" };`},
}

// meshWithGlobals returns routes and global policies of one shape, or of all shapes in turn if shape is
// "mixed". The route app has the given rules, and is omitted if there are none.
func meshWithGlobals(routes, policies int, shape, rules string) string {
	var shapes []string
	for _, s := range globalShapes {
		if shape == s.name || shape == "mixed" {
			shapes = append(shapes, s.cedar)
		}
	}

	var yaml strings.Builder
	yaml.WriteString(settings)
	for i := range routes {
		fmt.Fprintf(&yaml, "--- {kind: Route, name: app%d, hosts: [app%[1]d.example.com], identity_providers: [okta], "+
			"upstreams: [{url: 'http://app'}], allow: [{groups: [okta/team%d]}]}\n", i, i%50)
	}
	if rules != "" {
		yaml.WriteString("--- {kind: Route, name: app, hosts: [app.example.com], identity_providers: [okta], " +
			"upstreams: [{url: 'http://app'}], " + rules + "}\n")
	}
	for i := range policies {
		fmt.Fprintf(&yaml, "--- {kind: Policy, name: g%d, cedar: '@id(\"g%[1]d\") %s'}\n", i,
			strings.ReplaceAll(shapes[i%len(shapes)], "N", fmt.Sprint(i)))
	}
	return yaml.String()
}

const readers = "allow: [{groups: [okta/eng], methods: read}]"

// routeEdits are typical changes to the route app.
var routeEdits = []struct{ name, before, after string }{
	{"create", "", readers},
	{"add-rule", readers, "allow: [{groups: [okta/eng], methods: read}, {groups: [okta/ops]}]"},
	{"widen", readers, "allow: [{groups: [okta/eng]}]"},
	{"add-deny", readers, readers + ", deny: [{paths: [/admin/]}]"},
}

func TestUnchangedForbidsAddNoWorkToAPreview(t *testing.T) {
	t.Parallel()
	for _, edit := range routeEdits {
		preview := func(policies int, shape string) *access.Preview {
			l := newLeader(t, meshWithGlobals(0, policies, shape, edit.before))
			return must.Get(l.client().Preview(t.Context(), l.dryRun(t, meshWithGlobals(0, policies, shape, edit.after)), 0))
		}

		for _, shape := range []string{"groups", "paths", "groups-on-paths", "networks", "emails"} {
			few, many := preview(1, shape), preview(40, shape)
			if diff := cmp.Diff(effects(few), effects(many)); diff != "" || len(effects(few)) < 2 {
				t.Errorf("%s, %s: effects = %q, and with more forbids (-1 +40):\n%s", edit.name, shape, effects(few), diff)
			}
			if many.Cases > few.Cases {
				t.Errorf("%s, %s: %d test requests with 40 forbids, want at most the %d with one", edit.name, shape, many.Cases, few.Cases)
			}
		}
	}
}

func TestPreviewFindsAGainThatNeedsAnExemptionFromAnUnchangedForbid(t *testing.T) {
	t.Parallel()
	l := newLeader(t, meshWithGlobals(0, 3, "reserved-paths", "allow: [{groups: [okta/eng], paths: [/docs/]}]"))
	change := l.dryRun(t, meshWithGlobals(0, 3, "reserved-paths", "allow: [{groups: [okta/eng], paths: [/docs/, /x1/a/]}]"))

	p := must.Get(l.client().Preview(t.Context(), change, 0))
	if len(p.Gains) == 0 || !strings.Contains(p.Gains[0].Who(), "okta/admins1") || len(p.Losses) > 0 {
		t.Errorf("effects = %q, want only a gain for the members of both okta/eng and okta/admins1", effects(p))
	}
}

// BenchmarkGlobalPolicies measures diff for a change to one route among 1,000, under 100 global policies.
// Budget: 3 s of CPU time.
func BenchmarkGlobalPolicies(b *testing.B) {
	shapes := []string{"mixed"}
	for _, s := range globalShapes {
		shapes = append(shapes, s.name)
	}

	for _, shape := range shapes {
		for _, edit := range routeEdits {
			b.Run(shape+"/"+edit.name, func(b *testing.B) {
				l := newLeader(b, meshWithGlobals(1000, *globalPolicies, shape, edit.before))
				benchmarkDiff(b, l, l.dryRun(b, meshWithGlobals(1000, *globalPolicies, shape, edit.after)))
			})
		}
	}
}
