package resource_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
)

func TestAsyncAuditModeIsAcceptedOnlyOnPlainHTTPRoutes(t *testing.T) {
	t.Parallel()
	const route = "kind: Route\nname: a\nhosts: [a.example.com]\naudit: {durable: after_answer}\n"
	for rest, refused := range map[string]bool{
		"upstreams: [{url: 'http://10.0.0.1'}]":                  false,
		"upstreams: [{url: 'https://10.0.0.1'}]\nkubernetes: {}": true,
		"upstreams: [{url: 'tcp://10.0.0.1:22'}]":                true,
		"upstreams: [{url: 'http://10.0.0.1'}]\nmcp: {}":         true,
	} {
		_, err := resource.Parse("mesh.yaml", []byte(route+rest))
		if refused != (err != nil) || refused && !strings.Contains(err.Error(), "only for plain HTTP") {
			t.Errorf("%s: got error %v, want refused as \"only for plain HTTP\": %v", rest, err, refused)
		}
	}
}
