package scenario

import (
	"regexp"
	"strconv"
	"time"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

var viewAgeMetric = regexp.MustCompile(`(?m)^iapmesh_view_age_seconds (\S+)$`)

// AwaitFreshViews waits until the nodes have heard from the leader within the last minute. Right after
// Mesh.Drift, a node appears to have had no leader for the entire skipped time.
func AwaitFreshViews(mesh *nodetest.Mesh, nodes ...*nodetest.Region) {
	for _, r := range nodes {
		mesh.Eventually(r.Name+" has heard from the leader", func() bool {
			match := viewAgeMetric.FindStringSubmatch(r.Metrics())
			if match == nil {
				return false
			}

			age, err := strconv.ParseFloat(match[1], 64)
			return err == nil && age >= 0 && age < time.Minute.Seconds()
		})
	}
}
