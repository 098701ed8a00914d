package access_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestPreviewNamesIngressesOpenedByNewProvider(t *testing.T) {
	t.Parallel()
	const before = routes + `---
{kind: IdentityProvider, name: partners, oidc: {issuer: "https://partners.example.com", client_id: a}}
---
{kind: Zone, name: shop, editors: {groups: [], hosts: ["*.shop.example.org"], identity_providers: [okta]}}
---
kind: Route
name: shop.k8s.orders.9k1854stkg6obeicdqj5i29
zone: shop
hosts: [orders.shop.example.org]
upstreams: [{url: "http://web.shop.svc", region: eu}]
identity_providers: [okta]
allow: [{authenticated: true}]
`
	after := strings.Replace(before, "[okta]}}", "[partners]}}", 1)

	l := leaderWithStaff(t, before)
	got := must.Get(l.client().Preview(t.Context(), l.dryRun(t, after), 0)).Headline
	if !strings.HasPrefix(got, "This change may open 1 Ingress (") || !strings.HasSuffix(got, "to users of partners") {
		t.Errorf("headline = %q, want it to say that 1 Ingress may be opened to users of partners", got)
	}
}
