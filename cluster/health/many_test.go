package health_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/health"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestMergedWarningCountsByRegionOnlyForSeveralRegions(t *testing.T) {
	t.Parallel()
	for regions, want := range map[string]string{
		"eu eu eu eu eu eu": "6 nodes in eu have ",
		"eu eu eu eu us us": "6 nodes in eu (4), us (2) have ",
	} {
		var all []*iapmeshv1.Warning
		for region := range strings.FieldsSeq(regions) {
			all = append(all, &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_NODE_DOWN, Subject: region})
		}

		got := health.MergeNodeWarnings(all, (*iapmeshv1.Warning).GetSubject)
		if len(got) != 1 || !strings.HasPrefix(got[0].Text, want) {
			t.Errorf("merged warnings = %v, want one that starts with %q", got, want)
		}
	}
}
