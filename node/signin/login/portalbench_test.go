package login_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
)

// BenchmarkPortal lists 1,000 routes, half of which the user can access. A fifth are SSH servers and a fifth
// are databases, with four accounts each. One more route is a fleet of 1,000 servers.
func BenchmarkPortal(b *testing.B) {
	var yaml strings.Builder
	yaml.WriteString("\n---\n{kind: TemporaryGroup, name: oncall, requesters: [dev/engineering], approvers: [dev/finance], max: 1h}")

	var servers []string
	for i := range 1000 {
		group := []string{"dev/engineering", "dev/finance"}[i%2]
		fields := "answer: {status: 200}, allow: [{groups: [" + group + "]}]"
		rules := "allow: [{groups: [" + group + "], accounts: [a, b]}, {groups: [temporary/oncall], accounts: [c]}]"
		switch i % 5 {
		case 0:
			fields = `upstreams: [{url: "ssh://a:22", ` + serverKey + `}], ssh: {accounts: [a, b, c, d]}, ` + rules
		case 1:
			fields = `upstreams: [{url: "postgres://a:5432"}], postgres: {accounts: {a: s, b: s, c: s, d: s}}, ` + rules
		}
		fmt.Fprintf(&yaml, "\n---\n{kind: Route, name: r%d, hosts: [r%[1]d.localhost], identity_providers: [dev], %s}", i, fields)
		servers = append(servers, fmt.Sprintf("%s-%d", []string{"web", "db"}[i%2], i))
	}
	yaml.WriteString(fleetRoute("fleet", "identity_providers: [dev]\nssh: {accounts: [a, b, c, d]}\n"+
		"allow: [{groups: [dev/engineering], servers: web-*, accounts: [a]}, {groups: [temporary/oncall]}]", servers...))

	mesh := newTestMesh(b)
	mesh.apply(mesh.yaml() + yaml.String())
	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("us", "billing", "/"), ana))

	for _, path := range []string{"routes", "applications"} {
		b.Run(path, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				page := u.get(mesh.url("us", "auth", "/.iapmesh/"+path))
				if page.StatusCode != http.StatusOK {
					b.Fatalf("status = %d, want 200", page.StatusCode)
				}
				b.ReportMetric(float64(len(body(b, page))), "bytes")
			}
		})
	}
}
