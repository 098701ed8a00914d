package resource_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
)

func TestContentAuditingIsRejectedOnPlainHTTPRoutes(t *testing.T) {
	t.Parallel()
	for protocol, ok := range map[string]bool{"": false, "mcp: {}": true} {
		_, err := resource.Parse("mesh.yaml", []byte(toolRoute+"audit: {content: true}\n"+protocol))
		if (err == nil) != ok {
			t.Errorf("Parse of audit.content with protocol %q: got error %v, want accepted: %v", protocol, err, ok)
		}
	}
}
