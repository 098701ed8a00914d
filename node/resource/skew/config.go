package skew

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
)

// Gaps lists the parts of a configuration that this version cannot evaluate.
type Gaps []*Gap

// Affecting returns the gaps that affect any of the hosts.
func (all Gaps) Affecting(hosts ...string) Gaps {
	return slices.DeleteFunc(slices.Clone(all), func(g *Gap) bool { return !g.Affects(hosts...) })
}

// Hide reports whether any gap hides the rules for any of the hosts. See [Gap.Hides].
func (all Gaps) Hide(hosts ...string) bool {
	return slices.ContainsFunc(all, func(g *Gap) bool { return g.Hides(hosts...) })
}

// Names returns the sorted, distinct names of the gaps.
func (all Gaps) Names() []string { return all.distinct((*Gap).Name) }

// Texts returns the sorted, distinct descriptions of the gaps.
func (all Gaps) Texts() []string { return all.distinct((*Gap).String) }

func (all Gaps) String() string { return strings.Join(all.Texts(), "; ") }

func (all Gaps) distinct(text func(*Gap) string) (out []string) {
	for _, g := range all {
		out = append(out, text(g))
	}
	slices.Sort(out)
	return slices.Compact(out)
}

// Resources holds the parts of a stored configuration that this version understands.
type Resources struct {
	Docs []resource.Document // including placeholders
	Gaps Gaps
}

// Add adds a document and gap returned by [Decode].
func (r *Resources) Add(doc resource.Document, gap *Gap) {
	if doc.Spec != nil {
		r.Docs = append(r.Docs, doc)
	}
	if gap != nil {
		r.Gaps = append(r.Gaps, gap)
	}
}

// Compile compiles as much of the configuration as possible, and adds gaps for the rest, such as a policy
// that reads a new Cedar attribute. At worst, the result is empty. The earlier configuration is used as a
// cache, and may be nil.
func (r *Resources) Compile(
	earlier *resource.Configuration, regions []string,
) (*resource.Configuration, error) {
	if config, err := earlier.Recompile(r.Docs, regions); err == nil {
		return config, nil
	}

	docs := r.Docs
	r.Docs = nil
	for _, doc := range docs {
		var gap *Gap
		if err := doc.Check(); err != nil {
			doc, gap = placeholder(doc.Ref(), doc.JSON, err)
		}
		r.Add(doc, gap)
	}

	config, err := earlier.Recompile(r.Docs, regions)
	if err != nil {
		r.Gaps = append(r.Gaps, &Gap{cause: err})
		return resource.Compile(nil, regions)
	}
	return config, nil
}
