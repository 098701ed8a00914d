package warn

import (
	"slices"

	"google.golang.org/protobuf/proto"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	maxReportObjects = 24 << 10 // bytes, enough for about 1,000 routes
	maxReport        = 60 << 10 // bytes; the leader rejects a report of more than 64 KiB
	itemOverhead     = 3        // bytes that encode an item's tag and length
)

// LimitReport truncates the object lists in a node's report, so that they cannot push the report over its
// size limit.
func LimitReport(r *iapmeshv1.NodeReport) {
	limitReport(maxReportObjects, r)
	if proto.Size(r) > maxReport {
		limitReport(0, r)
	}
}

// WithoutObjects returns a report without its lists of objects. It does not modify r.
func WithoutObjects(r *iapmeshv1.NodeReport) *iapmeshv1.NodeReport {
	if len(r.GetWarnings())+len(r.GetFailingCertificates()) > 0 || r.GetInvalidCertificates() != nil {
		r = proto.CloneOf(r)
		limitReport(0, r)
	}
	return r
}

func limitReport(budget int, r *iapmeshv1.NodeReport) {
	certificates := r.GetFailingCertificates()
	if invalid := r.GetInvalidCertificates(); invalid != nil {
		certificates = append(slices.Clip(certificates), invalid)
	}
	Limit(budget, r.GetWarnings(), certificates...)
}

// Limit truncates object lists to a total of budget bytes, and marks the truncated lists as incomplete. Each
// list gets an equal share of the budget, and any unused share goes to the longer lists.
func Limit(budget int, warnings []*iapmeshv1.Warning, certificates ...*iapmeshv1.FailingCertificate) {
	type list struct {
		items      *[]string
		incomplete *bool
	}
	var lists []list
	for _, w := range warnings {
		lists = append(lists, list{&w.Objects, &w.Incomplete})
	}
	for _, c := range certificates {
		lists = append(lists, list{&c.Hosts, &c.Incomplete})
	}
	slices.SortStableFunc(lists, func(a, b list) int { return len(*a.items) - len(*b.items) })

	for i, l := range lists {
		reserved := budget - budget/(len(lists)-i)
		for n, item := range *l.items {
			if budget-len(item)-itemOverhead < reserved {
				*l.items, *l.incomplete = slices.Clone((*l.items)[:n]), true
				break
			}
			budget -= len(item) + itemOverhead
		}
	}
}
