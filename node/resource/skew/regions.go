package skew

import (
	"slices"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

var cedarRegion = lazy.MustCompile(`\bRegion\s*::\s*"([a-z0-9][a-z0-9.-]*)"`)

// Regions returns the sorted regions that a client needs to compile stored documents. A zone editor cannot
// list nodes, so if nodes is empty, Regions returns the regions that the policies refer to, which the leader
// has validated.
func Regions(nodes []*iapmeshv1.NodeStatus, docs []resource.Document) (regions []string) {
	for _, n := range nodes {
		regions = append(regions, n.Node.Region)
	}

	for _, doc := range docs {
		if p, ok := doc.Spec.(*resource.Policy); ok && len(nodes) == 0 {
			for _, match := range cedarRegion.Compiled().FindAllStringSubmatch(p.Cedar, -1) {
				regions = append(regions, match[1])
			}
		}
	}

	slices.Sort(regions)
	return slices.Compact(regions)
}
