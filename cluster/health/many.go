package health

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag/warn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// ManyNodes is the maximum mesh size for which the status lists every node, and the complete status
	// includes every node's warnings. Nodes that have left or were revoked are not counted.
	ManyNodes = 50
	// MaxOfKind is the maximum number of warnings or checks of one kind that are listed individually. Above it,
	// they are merged into one.
	MaxOfKind = 5
)

// The subjects of merged warnings. They cannot collide with a name, because names contain no spaces.
const (
	SubjectManyNodes   = "many nodes"
	SubjectManyRegions = "many regions"
)

// MergeNodeWarnings merges node warnings that share a code into a single warning, if there are more than
// MaxOfKind. regionOf returns the region of a warning's node, or "" if the warning must not be merged.
func MergeNodeWarnings(
	all []*iapmeshv1.Warning, regionOf func(*iapmeshv1.Warning) string,
) []*iapmeshv1.Warning {
	mergeable := func(w *iapmeshv1.Warning) bool { return regionOf(w) != "" }
	return merge(all, mergeable, SubjectManyNodes, func(same []*iapmeshv1.Warning) string {
		nodes := map[string]int{}
		for _, w := range same {
			nodes[regionOf(w)]++
		}
		regions := slices.SortedFunc(maps.Keys(nodes), func(a, b string) int {
			return cmp.Or(cmp.Compare(nodes[b], nodes[a]), cmp.Compare(a, b))
		})
		if len(regions) == 1 {
			return fmt.Sprintf("%d nodes in %s", len(same), regions[0])
		}

		for i, region := range regions {
			regions[i] = fmt.Sprintf("%s (%d)", region, nodes[region])
		}
		return fmt.Sprintf("%d nodes in %s", len(same), Some(regions))
	})
}

// MergeRegionWarnings is like [MergeNodeWarnings], for region warnings. It merges only the warnings for which
// about returns true.
func MergeRegionWarnings(all []*iapmeshv1.Warning, about func(*iapmeshv1.Warning) bool) []*iapmeshv1.Warning {
	return merge(all, about, SubjectManyRegions, func(same []*iapmeshv1.Warning) string {
		regions := make([]string, len(same))
		for i, w := range same {
			regions[i] = w.Subject
		}
		return fmt.Sprintf("%d regions (%s)", len(same), Some(regions))
	})
}

// merge combines warnings that have the same code. A merged warning lists all their objects, and quotes the
// text of the oldest warning.
func merge(
	all []*iapmeshv1.Warning, mergeable func(*iapmeshv1.Warning) bool, subject string,
	who func([]*iapmeshv1.Warning) string,
) (out []*iapmeshv1.Warning) {
	type cause struct {
		code     string
		cutOff   bool // keeps cut-off nodes separate from stopped nodes
		causedBy string
	}
	byCause := map[cause][]*iapmeshv1.Warning{}
	for _, w := range all {
		if mergeable(w) {
			c := cause{w.Code, w.CutOff, w.CausedBy}
			byCause[c] = append(byCause[c], w)
		} else {
			out = append(out, w)
		}
	}

	for c, same := range byCause {
		if len(same) <= MaxOfKind {
			out = append(out, same...)
			continue
		}

		oldest := slices.MinFunc(same, compareSince)
		merged := &iapmeshv1.Warning{Kind: oldest.Kind, Code: c.code, CutOff: c.cutOff, Subject: subject,
			Count: uint32(len(same)), Since: oldest.Since, Command: "iapmesh status --nodes", CausedBy: c.causedBy,
			Text: who(same) + " have the same warning, for example: " + oldest.Text}
		for _, w := range same {
			merged.Objects = append(merged.Objects, w.Objects...)
			merged.Incomplete = merged.Incomplete || w.Incomplete
		}
		out = append(out, warn.Complete(merged))
	}
	Sort(out)
	return out
}

// RegionRank returns a sort key for a region. Regions with no serving proxy come first, followed by regions
// with a node that is down.
func RegionRank(r *iapmeshv1.RegionStatus) int {
	switch {
	case r.Proxies > 0 && r.Serving == 0:
		return 0
	case r.Up < r.Nodes:
		return 1
	}
	return 2
}
