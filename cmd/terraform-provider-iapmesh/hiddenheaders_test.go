package main

import (
	"fmt"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource/headersecret"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestRefreshTreatsPlaceholderAsUnchanged(t *testing.T) {
	t.Parallel()
	route := func(token, tenant string) string {
		return fmt.Sprintf(`{"name": "a", "hosts": ["a.test"], "upstreams": [{"url": "http://a"}], `+
			`"request_headers": {"X-Token": %q, "X-Tenant": %q}}`, token, tenant)
	}
	kinds, applied := newKindSchemas(), value(t, "Route", route("s3cr3t", "shop"))
	inConfig := withHiddenHeaders(must.Get(kinds.show("Route", must.Get(documentOf("Route", applied)).JSON)))

	for tenant, want := range map[string]bool{"shop": true, "drifted": false} {
		seen := value(t, "Route", route(headersecret.Placeholder, tenant))

		if got := withPriorHeaders(seen, applied); !got.Equal(value(t, "Route", route("s3cr3t", tenant))) {
			t.Errorf("iapmesh_route with the tenant %s = %v, want the token from the state", tenant, got)
		}
		_, same, err := kinds.refresh(must.Get(documentOf("Route", seen)), inConfig)
		if err != nil || same != want {
			t.Errorf("iapmesh_config with the tenant %s: unchanged = %v, %v; want %v", tenant, same, err, want)
		}
	}
}
