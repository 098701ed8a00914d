package health_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag/warn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestWarningsForPartitionedAndStoppedNodesAreNotMerged(t *testing.T) {
	t.Parallel()
	status := statusOf("ssssssss")
	status.Nodes[7].CutOff = true
	health.AddOutages(status, false)

	merged := health.MergeNodeWarnings(status.Warnings, func(w *iapmeshv1.Warning) string {
		if w.Kind == iapmeshv1.WarningKind_WARNING_KIND_NODE_DOWN {
			return "eu"
		}
		return ""
	})

	want := map[string]string{"eu": "region_down", "7": "node_down", health.SubjectManyNodes: "node_down"}
	if len(merged) != len(want) {
		t.Fatalf("merged warnings = %v, want 3: the region, the cut-off node and the stopped nodes", merged)
	}
	for _, w := range merged {
		running, advice := w.Subject != health.SubjectManyNodes, warn.AdviceAbout(w)
		if w.Code != want[w.Subject] || strings.Contains(w.Text, "running, but cut off") != running ||
			strings.Contains(advice.Do, "firewall") != running || advice.Urgent != warn.AdviceFor(w.Kind).Urgent {
			t.Errorf("warning %v has the advice %v; want its expected code and urgency, and the cut-off text and firewall advice on all but the merged warning",
				w, advice)
		}
	}
}
