package report_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/cluster/fleet/report"
)

// Nodes of release 0.8 send and store these reasons.
func TestFencesOfEarlierReleasesAreRecognized(t *testing.T) {
	t.Parallel()
	for _, reason := range []string{
		"the mesh was restored after this node's view",
		"the mesh has no record of this node, after a restore or lost commits",
		"its view is from an epoch that the mesh has lost: let it join again with an empty data directory",
	} {
		if !report.IsFence(reason) {
			t.Errorf("IsFence(%q) = false, want true: restore its wording", reason)
		}
	}
}
