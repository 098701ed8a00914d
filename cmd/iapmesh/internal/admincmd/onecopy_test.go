package admincmd

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/feature"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestSingleCopyWarningIsShownUnlessAuditLogIsReplicated(t *testing.T) {
	t.Parallel()
	aggregator := &iapmeshv1.NodeStatus{Node: &iapmeshv1.Node{State: iapmeshv1.NodeState_NODE_STATE_ACTIVE,
		Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_AGGREGATOR}}}
	s := &iapmeshv1.Status{Nodes: []*iapmeshv1.NodeStatus{aggregator, aggregator}}

	if text := oneCopyText(s); !strings.Contains(text, "one copy only") {
		t.Errorf("notice for two aggregators without the audit-store feature = %q, want \"one copy only\"", text)
	}

	s.Compatibility = &iapmeshv1.Compatibility{FeaturesInUse: []string{feature.AuditStore}}
	if text := oneCopyText(s); text != "" {
		t.Errorf("notice for two aggregators with the audit-store feature = %q, want none", text)
	}

	s.Nodes = s.Nodes[:1]
	if text := oneCopyText(s); !strings.Contains(text, "one copy only") || !strings.Contains(text, "audit.bucket") {
		t.Errorf("notice for one aggregator = %q, want \"one copy only\" and a mention of audit.bucket", text)
	}
}
