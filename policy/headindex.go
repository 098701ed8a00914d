package policy

import "slices"

// headIndex finds the open rules that may match a path, host, tool or account. Without it, a walk over a
// thousand rules with a name each would evaluate a million conditions.
type headIndex struct {
	open    []candidate
	reads   needs
	general []int            // the places in open of the rules that any value may match
	byHead  map[string][]int // see condition.heads
}

// newHeadIndex returns nil if an index would not help.
func newHeadIndex(open []candidate, reads needs) *headIndex {
	if len(open) < minIndexed || reads&(needPath|needHost|needOperation) == 0 {
		return nil
	}

	x := &headIndex{open: open, reads: reads, byHead: map[string][]int{}}
	for i, c := range open {
		at := slices.IndexFunc(c.parts.conditions,
			func(part *condition) bool { return part.reads&reads != 0 && part.heads != nil })
		if at < 0 {
			x.general = append(x.general, i)
			continue
		}

		for _, head := range c.parts.conditions[at].heads {
			x.byHead[head] = append(x.byHead[head], i)
		}
	}
	return x
}

// matching returns the rules that may match a request, in their order.
func (x *headIndex) matching(r *Request) []candidate {
	value := r.Path
	switch x.reads {
	case needHost:
		value = r.Host
	case needTool:
		value = r.Operation.Tool
	case needAccount:
		value = r.Operation.Account
	}
	if value == "" || value == OwnAccount { // a permit also matches without a name, and a forbid the real name
		return x.open
	}

	places := slices.Clone(x.general)
	for end := range len(value) + 1 {
		places = append(places, x.byHead[value[:end]]...)
	}
	slices.Sort(places)

	var out []candidate
	for _, i := range slices.Compact(places) {
		out = append(out, x.open[i])
	}
	return out
}
