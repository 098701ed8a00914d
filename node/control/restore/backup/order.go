package backup

import (
	"slices"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/revision"
)

// inCommitOrder sorts the records of leaders' actions by revision, because the leaders' clocks differ. A
// record without a revision keeps its position in time order.
func inCommitOrder(records []audit.Record) []audit.Record {
	records = slices.Clone(records)
	slices.SortStableFunc(records, func(a, b audit.Record) int { return a.Time.Compare(b.Time) })
	records = withoutOvertakenLifts(records)

	var places []int
	var commits []audit.Record
	for i, r := range records {
		if !commitOf(r).IsZero() {
			places, commits = append(places, i), append(commits, r)
		}
	}

	slices.SortStableFunc(commits, func(a, b audit.Record) int { return commitOf(a).Compare(commitOf(b)) })
	for i, r := range commits {
		records[places[i]] = r
	}
	return records
}

// withoutOvertakenLifts drops each record that lifts a denial if the same node later recorded a denial of the
// same object at an earlier revision. A node whose disk was rolled back reuses revisions, so the order is
// ambiguous and the denial must stay. records must be sorted by time.
func withoutOvertakenLifts(records []audit.Record) (kept []audit.Record) {
	nextDenial := map[[4]string]revision.Revision{}
	for _, r := range slices.Backward(records) {
		object := [4]string{r.Node, r.Detail["value"], r.Detail["key"], r.Detail["node"]}
		if !TakesBack(r.Detail["action"]) {
			nextDenial[object] = commitOf(r)
		} else if next := nextDenial[object]; !next.IsZero() && next.Before(commitOf(r)) {
			continue
		}
		kept = append(kept, r)
	}

	slices.Reverse(kept)
	return kept
}

// commitOf returns the revision of the commit that a record describes, or zero if the record has none.
func commitOf(r audit.Record) revision.Revision {
	if !r.Revision.IsZero() {
		return revision.Revision(r.Revision)
	}

	at, err := revision.Parse(r.Detail["revision"])
	if err != nil {
		return revision.Revision{}
	}
	return at
}
