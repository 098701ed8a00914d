package access_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/must"
)

// withJobInZone returns a mesh in which the zone "team" has the given editors, and the Service "job" is
// in the group service/jobs.
func withJobInZone(editors string) string {
	return withJob + "groups: [jobs]\n---\n" +
		"{kind: Zone, name: team, editors: {hosts: [team.example.com], groups: [" + editors + "]}}\n"
}

func TestPreviewShowsThatRoleEndsServiceAccess(t *testing.T) {
	t.Parallel()
	l := leaderWithStaff(t, withJobInZone("okta/leads"))

	p := must.Get(l.client().Preview(t.Context(), l.dryRun(t, withJobInZone("service/jobs")), 0))
	if len(p.Losses) != 1 || p.Losses[0].Route != "docs" ||
		!strings.Contains(p.Losses[0].Who(), "service/job") || len(p.NotProven) > 0 {
		t.Errorf("preview = %+v, want proof that service/job loses only the route docs", p)
	}
}
