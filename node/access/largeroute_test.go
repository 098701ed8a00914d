package access_test

import (
	"flag"
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/must"
)

var largeRouteSize = flag.Int("route-size", 2000, "how many paths or networks BenchmarkLargeRoute allows")

// routeShape describes a large route that allows only reads: each allow rule has a deny rule for writes.
// PATH, NET and GROUP stand for values that differ in each pair of rules.
type routeShape struct {
	name        string
	allow, deny string
	cedar       string // the condition of a permit and a forbid, instead of allow and deny
	listLength  int    // the number of paths in PATH, if more than one
}

func (s routeShape) yaml(size int) string {
	var allow, deny, policies strings.Builder
	length := max(1, s.listLength)
	for i := range size / length {
		var paths []string
		for j := range length {
			paths = append(paths, fmt.Sprintf("/p%d/", i*length+j))
		}
		values := strings.NewReplacer("PATH", strings.Join(paths, ", "), "GROUP", fmt.Sprint("okta/g", i),
			"NET", fmt.Sprintf("10.%d.%d.0/24", i/256, i%256))

		if s.cedar == "" {
			fmt.Fprintf(&allow, "{%s},\n  ", values.Replace(s.allow))
			fmt.Fprintf(&deny, "{methods: write, %s},\n  ", values.Replace(s.deny))
			continue
		}
		fmt.Fprintf(&policies, `--- {kind: Policy, name: p%d, cedar: '
  @id("a%[1]d") permit (principal in Group::"okta/eng", action, resource == Route::"app") when { %[2]s };
  @id("d%[1]d") forbid (principal, action in Action::"write", resource == Route::"app") when { %[2]s };'}
`, i, values.Replace(s.cedar))
	}
	return withApp("web", "allow: ["+allow.String()+"], deny: ["+deny.String()+"]") + policies.String()
}

// BenchmarkLargeRoute measures the commands that search a route's rules, including parsing and compiling.
//
// The route has 2,000 allow and 2,000 deny rules. Rules on paths can be indexed, but Cedar rules on suffixes
// cannot. Budget: a search finishes or gives up within 10 s of CPU time.
func BenchmarkLargeRoute(b *testing.B) {
	for _, shape := range []routeShape{
		{name: "paths", allow: "groups: [okta/eng], paths: [PATH], ips: [NET]", deny: "paths: [PATH], ips: [NET]"},
		{name: "lists", allow: "groups: [okta/eng], paths: [PATH], ips: [NET]", deny: "paths: [PATH]", listLength: 100},
		{name: "networks", allow: "groups: [okta/eng], ips: [NET]", deny: "ips: [NET]"},
		{name: "groups", allow: "groups: [GROUP], paths: [PATH]", deny: "groups: [GROUP], paths: [PATH]"},
		{name: "suffixes", cedar: `context.http.path like "*PATH"`}, // no index helps, so the search gives up
		{name: "cedar", cedar: `context.http.path like "PATH*" && context.session.ip.isInRange(ip("NET"))`},
	} {
		yaml := shape.yaml(*largeRouteSize)

		b.Run(shape.name+"/test", func(b *testing.B) {
			tests, err := policy.ParseTests("tests.yaml", []byte("never: [{allow: true, route: app, methods: write}]"))
			must.Do(b, err)

			var got policy.TestResult
			reportCPU(b, func() {
				config := compileMesh(b, yaml)
				got = config.Policy.RunTests(tests, target.ForTests(config))[0]
			})
			if !got.Pass {
				b.Fatalf("the never test failed: %v", got.Problem)
			}
			if got.NotProven != "" {
				b.ReportMetric(1, "unproven")
			}
		})

		b.Run(shape.name+"/apply", func(b *testing.B) {
			reportCPU(b, func() {
				config := compileMesh(b, yaml)
				_, err := config.Review(config.Documents(), func(resource.Ref) bool { return true }, nil)
				must.Do(b, err)
			})
		})

		b.Run(shape.name+"/diff", func(b *testing.B) {
			l := newLeader(b, yaml)
			benchmarkDiff(b, l, l.dryRun(b, shape.yaml(*largeRouteSize-1)))
		})
	}
}
