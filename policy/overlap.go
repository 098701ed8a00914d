package policy

import (
	"slices"
	"strings"
)

// minOverlapIndex is the number of rules at which an index becomes cheaper than comparing all pairs.
const minOverlapIndex = 32

// overlapKey identifies the index of a slice's rules for one property, such as the path.
type overlapKey struct {
	slice *Slice
	reads needs
}

// overlapIndex finds the rules whose paths or names may overlap with a given path or name. Its integers are
// positions in the slice's rules.
type overlapIndex struct {
	byHead       map[string][]int
	heads        []string // the keys of byHead, sorted
	unrestricted []int    // the rules that do not list values of the property
}

func newOverlapIndex(rules []*rule, reads needs) *overlapIndex {
	x := &overlapIndex{byHead: map[string][]int{}}
	for i, r := range rules {
		conditions := r.breakdown().conditions
		at := slices.IndexFunc(conditions, func(c *condition) bool { return c.listsValuesOf(reads) })
		if at < 0 {
			x.unrestricted = append(x.unrestricted, i)
			continue
		}

		for _, head := range conditions[at].heads {
			x.byHead[head] = append(x.byHead[head], i)
		}
	}

	x.heads = sortedKeys(x.byHead)
	return x
}

// listsValuesOf reports whether the condition restricts a request property, such as the path, to a list of
// prefixes (c.heads). The reads parameter identifies the property by its attributes.
func (c *condition) listsValuesOf(reads needs) bool {
	return c.heads != nil && (c.reads == reads || propertiesIn(c.reads|reads) <= 1)
}

// find returns the rules that may overlap with any of the given prefixes. These are the rules without
// prefixes, and the rules with a prefix that extends, or is extended by, a given prefix. The result is
// unsorted and may contain duplicates. The search stops early once it has limit entries.
func (x *overlapIndex) find(heads []string, limit int) []int {
	found := slices.Clone(x.unrestricted)
	for _, head := range heads {
		if len(found) >= limit {
			break
		}

		for n := range len(head) {
			found = append(found, x.byHead[head[:n]]...)
		}

		i, _ := slices.BinarySearch(x.heads, head)
		for ; i < len(x.heads) && strings.HasPrefix(x.heads[i], head); i++ {
			found = append(found, x.byHead[x.heads[i]]...)
		}
	}
	return found
}

// overlapCandidates returns a copy of a slice's rules, omitting most rules that cannot overlap with the
// permit being checked.
func (c *voidCheck) overlapCandidates(sl *Slice) []*rule {
	if len(sl.rules) < minOverlapIndex {
		return slices.Clone(sl.rules)
	}
	if c.overlaps == nil {
		c.overlaps = map[overlapKey]*overlapIndex{}
	}

	candidates := slices.Clone(sl.rules)
	for _, own := range c.rule.breakdown().conditions {
		if own.heads == nil {
			continue
		}

		key := overlapKey{sl, own.reads}
		if c.overlaps[key] == nil {
			c.overlaps[key] = newOverlapIndex(sl.rules, own.reads)
		}
		found := c.overlaps[key].find(own.heads, len(candidates))
		if len(found) >= len(candidates) {
			continue
		}

		slices.Sort(found)
		candidates = candidates[:0]
		for _, i := range slices.Compact(found) {
			candidates = append(candidates, sl.rules[i])
		}
	}
	return candidates
}
