package access_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// thousandRoutes has routes whose rules overlap and have conditions, so that no check can skip them.
func thousandRoutes() string {
	var yaml strings.Builder
	yaml.WriteString(`{kind: Settings, name: mesh, issuer: "https://a.example.com", sign_in_host: a.example.com}
--- {kind: IdentityProvider, name: okta, oidc: {issuer: "https://okta.example.com", client_id: c}}
--- {kind: Schedule, name: office, time_zone: Europe/Paris, days: [mon-fri], from: "09:00", to: "18:00"}
`)
	for i := range 1000 {
		fmt.Fprintf(&yaml, `--- {kind: Route, name: app%d, hosts: [app%[1]d.example.com], identity_providers: [okta],
  upstreams: [{url: "http://10.0.0.5:8080"}], deny: [{groups: [okta/temps], paths: [/admin/]}], allow: [
    {groups: [okta/team%[2]d], methods: read}, {groups: [okta/team%[2]d], paths: [/admin/, /api/], mfa: 1h},
    {groups: [okta/auditors], ips: [10.0.0.0/8], hours: [office]}]}
`, i, i%50)
	}
	return yaml.String()
}

// BenchmarkThousandRoutes measures the checks of apply and the comparison of diff. All routes are new for
// apply, and all are affected for diff. Budget: at most twice as long as without the complete search
// (commit e810a629), measured in alternating runs.
func BenchmarkThousandRoutes(b *testing.B) {
	yaml := thousandRoutes()

	b.Run("apply", func(b *testing.B) {
		for b.Loop() {
			docs, err := resource.Parse("mesh.yaml", []byte(yaml))
			must.Do(b, err)
			config, err := resource.Compile(docs, nil)
			must.Do(b, err)
			warnings, err := config.Review(docs, func(resource.Ref) bool { return true }, nil)
			if err != nil || len(warnings) > 0 {
				b.Fatalf("Review = %q, %v; want no warnings", warnings, err)
			}
		}
	})

	b.Run("diff", func(b *testing.B) {
		l := newLeader(b, yaml)
		for i := range 100 {
			l.signIn(fmt.Sprintf("user%d@example.com", i),
				identity.Identity{Subject: fmt.Sprint("okta/", i), Groups: []string{fmt.Sprint("okta/team", i%50)}})
		}
		change := l.dryRun(b, strings.Replace(yaml, "18:00", "17:00", 1))

		for b.Loop() {
			p, err := l.client().Preview(b.Context(), change, 0)
			if err != nil || len(p.Losses) < 1000 {
				b.Fatalf("Preview = %v, %v; want at least 1000 losses", p, err)
			}
		}
	})
}
