package policy

import (
	"net/netip"
	"slices"
	"strings"

	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"
)

// indexKeys describes the values for which a condition can be true. For any other value, the condition is
// false in every reading. The keys may over-approximate, because Cedar still evaluates the rules that an
// index returns.
type indexKeys struct {
	heads     []string // prefixes of a name, or of a path with endOfPath appended
	respelled []string // prefixes of the path's normalized spellings
	networks  []netip.Prefix
}

// endOfPath is a terminator that lets a prefix key match only a whole path. No path contains it.
const endOfPath = "\x00"

// newIndexKeys returns the index keys for a condition, or nil if it cannot be indexed. f is the condition's
// formula.
func newIndexKeys(c *condition, f *formula) *indexKeys {
	if c.heads != nil && c.reads&(needHost|needOperation) != 0 {
		return &indexKeys{heads: c.heads}
	}

	keys := new(indexKeys)
	if !keys.add(f) {
		return nil
	}
	if c.policies[asRespelled] == nil {
		keys.respelled = nil
	}
	return keys
}

// add collects the paths and networks in a formula. It reports whether the formula can be true only for
// requests that match one of them.
func (k *indexKeys) add(f *formula) bool {
	t := f.term
	if t == nil {
		return len(f.parts) > 0 && !slices.ContainsFunc(f.parts, func(part *formula) bool { return !k.add(part) })
	}
	if t.negated || t.attribute == "" || len(t.literals)+len(t.patterns) != 1 {
		return false
	}

	isPath := t.reads == needPath || t.reads == needUnder
	switch t.written.(type) {
	case ast.NodeTypeLike:
		head, rest, _ := strings.Cut(t.patterns[0], wildcard)
		k.heads, k.respelled = append(k.heads, head), append(k.respelled, foldText(head))
		// Index only path prefixes. Other patterns stay unindexed, so that the walk sees them and reports its
		// result as not proven.
		return isPath && rest == ""
	case ast.NodeTypeEquals, ast.NodeTypeContains:
		path := strings.TrimSuffix(t.text(), "/")
		k.heads = append(k.heads, path+"/", path+endOfPath)
		k.respelled = append(k.respelled, strings.TrimSuffix(Fold(t.text()), "/")+"/")
		return isPath
	case ast.NodeTypeExtensionCall: // isInRange
		network, ok := t.literals[0].(types.IPAddr)
		k.networks = append(k.networks, network.Prefix().Masked())
		return ok && t.reads == needIP
	}
	return false
}

// fitPath reports whether the condition can be true for a path as written.
func (k *indexKeys) fitPath(path string) bool {
	path += endOfPath
	return slices.ContainsFunc(k.heads, func(head string) bool { return strings.HasPrefix(path, head) })
}

// requiredKeys returns the index keys of a condition that l requires and that reads one of the attributes in
// reads. It returns nil if there is no such condition.
func (b *breakdown) requiredKeys(l *logic, reads needs) *indexKeys {
	if l.condition >= 0 && b.conditions[l.condition].reads&reads != 0 {
		return b.conditions[l.condition].keys
	}
	if l.anyPart {
		return nil
	}

	for i := range l.parts {
		if keys := b.requiredKeys(&l.parts[i], reads); keys != nil {
			return keys
		}
	}
	return nil
}

// headIndex finds the open rules that may match a path, address, host, tool or account. Without it, a walk
// over a thousand rules that each name a different value would evaluate a million conditions.
type headIndex struct {
	open  []candidate
	reads needs

	// The following fields hold indexes into open.
	general     []int // rules that may match any value
	byHead      map[string][]int
	byRespelled map[string][]int
	byNetwork   map[netip.Prefix][]int

	networkBits []int // the prefix lengths in byNetwork
}

// newHeadIndex indexes the open rules by the attributes in reads. It returns nil if an index would not help.
func newHeadIndex(sd *side, open []candidate, reads needs) *headIndex {
	manyNames := reads&(needHost|needOperation) != 0 && len(open) >= minIndexed
	if len(open) == 0 || reads&(needPath|needIP) == 0 && !manyNames {
		return nil
	}

	x := &headIndex{open: open, reads: reads, byHead: map[string][]int{}, byRespelled: map[string][]int{},
		byNetwork: map[netip.Prefix][]int{}}
	for i, c := range open {
		keys := c.parts.requiredKeys(&c.parts.logic, reads)
		if keys == nil || sd.skipsClauses(c.rule) {
			x.general = append(x.general, i)
			continue
		}

		for _, head := range keys.heads {
			x.byHead[head] = append(x.byHead[head], i)
		}
		for _, head := range keys.respelled {
			x.byRespelled[head] = append(x.byRespelled[head], i)
		}
		for _, network := range keys.networks {
			x.byNetwork[network] = append(x.byNetwork[network], i)
			if !slices.Contains(x.networkBits, network.Bits()) {
				x.networkBits = append(x.networkBits, network.Bits())
			}
		}
	}

	if len(x.general) == len(open) {
		return nil
	}
	return x
}

// matching returns the rules that may match a request, in their original order. It returns nil if no permit
// can match the request as written, because other readings can only deny a request.
func (x *headIndex) matching(r *Request) []candidate {
	places, ok := x.lookUp(r)
	if !ok {
		return x.open
	}

	places = slices.Concat(x.general, places)
	if !slices.ContainsFunc(places, func(i int) bool { return !x.open[i].forbid }) {
		return nil
	}

	if len(x.byRespelled) > 0 {
		for _, p := range readingsOf(r.Path) {
			// Readings with a trailing slash are enough, because the other readings are prefixes of them.
			if strings.HasSuffix(p, "/") {
				places = append(places, byPrefix(x.byRespelled, p)...)
			}
		}
	}
	slices.Sort(places)

	out := make([]candidate, 0, len(places))
	for _, i := range slices.Compact(places) {
		out = append(out, x.open[i])
	}
	return out
}

// lookUp returns the positions of the rules whose keys match a request as written. ok is false if the index
// cannot rule out any rule.
func (x *headIndex) lookUp(r *Request) (places []int, ok bool) {
	name := r.Host
	switch x.reads {
	case needIP:
		for _, bits := range x.networkBits {
			if network, err := r.SourceIP.Unmap().Prefix(bits); err == nil {
				places = append(places, x.byNetwork[network]...)
			}
		}
		return places, true
	case needPath | needUnder:
		return byPrefix(x.byHead, r.Path+endOfPath), r.Path != ""
	case needTool:
		name = r.Operation.Tool
	case needAccount:
		name = r.Operation.Account
	}

	// The index cannot rule out rules for an empty name, which any permit may match. Nor can it do so for a
	// personal account, because a forbid may match the account's real name.
	return byPrefix(x.byHead, name), name != "" && name != OwnAccount
}

// byPrefix returns the index entries for every prefix of value.
func byPrefix(index map[string][]int, value string) (places []int) {
	for end := range len(value) + 1 {
		places = append(places, index[value[:end]]...)
	}
	return places
}
